"""RabbitMQ's peer discovery, which takes a lock and then looks for other brokers."""

from __future__ import annotations

import json

from cluster import free_ports, wait_until
from conftest import Agent, Site


def test_two_brokers_that_start_together_form_one_cluster(site: Site) -> None:
    [epmd] = free_ports(1)
    shared = ["env", f"HOME={site.directory}", f"ERL_EPMD_PORT={epmd}", "ERL_EPMD_ADDRESS=127.0.0.1", "RABBITMQ_ERLANG_COOKIE=cookie"]
    site.start(*shared, "epmd")
    plugins = site.file("plugins", "[rabbitmq_peer_discovery_consul].")
    brokers = []
    for name in ("one", "two"):
        agent = Agent(site, name)
        amqp, distribution = free_ports(2)
        settings = site.file(f"{name}.conf", "\n".join([
            f"listeners.tcp.1 = 127.0.0.1:{amqp}",
            "distribution.listener.interface = 127.0.0.1",
            "log.console = true",
            "cluster_formation.peer_discovery_backend = consul",
            "cluster_formation.consul.host = 127.0.0.1",
            f"cluster_formation.consul.port = {agent.port}",
            f"cluster_formation.consul.svc_port = {amqp}\n",
        ]))  # fmt: skip
        brokers.append([
            f"RABBITMQ_NODENAME={name}@localhost", f"RABBITMQ_DIST_PORT={distribution}", f"RABBITMQ_CONFIG_FILE={settings}",
            f"RABBITMQ_ENABLED_PLUGINS_FILE={plugins}", f"RABBITMQ_MNESIA_BASE={site.directory}/{name}", f"RABBITMQ_LOG_BASE={site.directory}",
        ])  # fmt: skip
    started = [site.start(*shared, *broker, "rabbitmq-server") for broker in brokers]
    wait_until("both have started", lambda: all("Server startup complete" in site.log(broker) for broker in started), timeout=120)
    status = json.loads(site.run(*shared, "rabbitmqctl", "--node=one@localhost", "cluster_status", "--formatter=json"))
    assert sorted(status["running_nodes"]) == ["one@localhost", "two@localhost"]
    wait_until("both are healthy", lambda: len(agent.get("health/service/rabbitmq?passing") or []) == 2)
