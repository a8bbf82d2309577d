"""Third-party software that discovers instances through DNS."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Callable

import pytest

from cluster import TIMEOUT, Cluster, free_ports, wait_until
from conftest import Agent, Processes
from processes import fetch

NAME = "pay.service.roster"
# Prometheus queries only the servers in /etc/resolv.conf, on port 53. So it gets its own copy of
# that file, which needs root.
RESOLVER = "127.0.53.1"


def by_go(agent: Agent) -> set[str]:
    found = subprocess.run(["go-client", "resolve", agent.dns, NAME + "."], capture_output=True, text=True)
    return {address.split(":")[0] for address in found.stdout.split()}


def start_resolvers(processes: Processes, agent: Agent) -> dict[str, Callable[[], set[str]]]:
    """Starts the DNS clients. Returns, for each one, a function that reports the addresses it currently uses."""
    nginx, haproxy, prometheus = free_ports(3)
    dns = agent.dns
    processes.start(*processes.nginx("front", f"""
        resolver {dns};
        resolver_timeout 2s;
        upstream pay {{ zone pay 64k; server {NAME} service=http resolve; }}
        server {{ listen 127.0.0.1:{nginx}; location / {{ proxy_pass http://pay; proxy_next_upstream off; }} }}
    """))  # fmt: skip
    processes.start("haproxy", "-db", "-f", processes.file("haproxy.cfg", f"""
        defaults
            mode http
            timeout connect 2s
            timeout client 10s
            timeout server 10s
        resolvers roster
            nameserver agent {dns}
            accepted_payload_size 1232
        listen pay
            bind 127.0.0.1:{haproxy}
            server-template pay 8 _pay._tcp.service.roster resolvers roster init-addr none
"""))  # fmt: skip
    return {
        "dig": lambda: agent.dig(NAME),
        "dig by TCP": lambda: agent.dig(NAME, "+tcp"),
        "Go": lambda: by_go(agent),
        "nginx": lambda: {fetch(f"http://127.0.0.1:{nginx}/") for _ in range(16)},
        "HAProxy": lambda: {fetch(f"http://127.0.0.1:{haproxy}/") for _ in range(16)},
        "Prometheus": start_prometheus(processes, prometheus),
    }


def start_prometheus(processes: Processes, port: int) -> Callable[[], set[str]]:
    job = {"job_name": "pay", "dns_sd_configs": [{"names": [NAME], "refresh_interval": "1s"}]}
    resolv_conf = processes.file("resolv.conf", f"nameserver {RESOLVER}\n")
    processes.start(
        "unshare", "--mount", "sh", "-c", f'mount --bind {resolv_conf} /etc/resolv.conf && exec "$@"', "-",
        "prometheus", f"--web.listen-address=127.0.0.1:{port}",
        "--config.file", processes.file("prometheus.yml", json.dumps({"scrape_configs": [job]})),
    )  # fmt: skip

    def targets() -> set[str]:
        response = json.loads(fetch(f"http://127.0.0.1:{port}/api/v1/targets") or '{"data": {"activeTargets": []}}')
        labels = [one["discoveredLabels"]["__address__"].split(".")[0] for one in response["data"]["activeTargets"]]
        return {".".join(map(str, bytes.fromhex(label))) for label in labels}

    return targets


@pytest.mark.skipif(os.geteuid() != 0, reason="port 53 needs root")
def test_resolvers_track_a_rolling_restart_even_without_a_majority(cluster: Cluster, processes: Processes) -> None:
    [port] = free_ports(1)

    def backend(ip: str) -> list[object]:
        return processes.nginx(ip, f"server {{ listen {ip}:{port}; return 200 {ip}; }}")

    def start_elsewhere(ip: str) -> subprocess.Popen[bytes]:
        options = [f"--hostname={ip}", f"--ip={ip}", f"--port={port}", f"--check=http://{ip}:{port}/"]
        return processes.roster("run", "pay", *options, "--", *backend(ip))

    # The agent checks two addresses of its own host. The service alternates between them.
    here = ["127.0.1.1", "127.0.1.2"]
    services = "".join(
        f'[[service]]\nname = "pay"\nid = "{ip}"\nip = "{ip}"\nport = {port}\n'
        f'check = [{{ http = "http://{ip}:{port}/", interval = "200ms" }}]\n'
        for ip in here
    )
    agent = processes.agent("edge", "--file", processes.file("agent.toml", services), dns=f"{RESOLVER}:53")
    running = {here[0]: processes.start(*backend(here[0]))} | {ip: start_elsewhere(ip) for ip in ("127.0.2.1", "127.0.3.1")}
    resolvers = start_resolvers(processes, agent)

    def until_all_agree() -> None:
        for name, addresses in resolvers.items():
            wait_until(f"{name} uses {sorted(running)}", lambda addresses=addresses: addresses() == set(running))

    def replace(old: str, new: str, process: subprocess.Popen[bytes]) -> None:
        running[new] = process
        running.pop(old).send_signal(signal.SIGTERM)
        until_all_agree()

    until_all_agree()
    replace("127.0.2.1", "127.0.2.2", start_elsewhere("127.0.2.2"))
    replace("127.0.3.1", "127.0.3.2", start_elsewhere("127.0.3.2"))
    cluster.kill("1")
    cluster.kill("2")
    replace(here[0], here[1], processes.start(*backend(here[1])))
    cluster.kill("3")
    replace(here[1], here[0], processes.start(*backend(here[0])))


def test_a_thousand_instances_arrive_over_tcp_after_a_truncated_response(cluster: Cluster, processes: Processes) -> None:
    ips = {f"127.1.{number // 250}.{number % 250 + 1}" for number in range(1_000)}
    cluster.register_all([{"app": "pay", "id": f"{ip}:80", "ip": ip, "port": 80} for ip in ips])
    agent = processes.agent("edge")
    wait_until("dig gets all", lambda: agent.dig(NAME) == ips)
    assert by_go(agent) == ips


def test_an_agent_has_the_address_of_its_default_route_and_responds_at_a_link_local_one(processes: Processes) -> None:
    # In this network namespace, no route leads to the node.
    script = """
        ip link set lo up && ip address add 10.9.0.5/24 dev lo && ip route add default dev lo &&
            ip address add fe80::1/64 dev lo nodad && ip address add fd00::5/128 dev lo nodad || exit
        "$ROSTER" agent --endpoint='[2001:db8::1]:7400' --hostname=edge --dns='[::]:8600' --dns-app='*' &
        until dig -b fd00::5 @fe80::1%lo -p 8600 roster SOA | grep NOERROR; do sleep 0.1; done
    """
    assert processes.start("unshare", "--map-root-user", "--net", "sh", "-c", script).wait(TIMEOUT) == 0
    assert 'host="edge" ip="10.9.0.5"' in (processes.directory / "0.log").read_text()


def test_an_agent_starts_again_with_the_new_address_of_its_host_once_that_reaches_a_node(processes: Processes) -> None:
    script = """
        ip link set lo up && ip address add 10.9.0.5/24 dev lo && ip route add default dev lo || exit
        "$ROSTER" agent --endpoint=192.0.2.7:7400 --hostname=edge --data-dir=data --dns=127.0.0.1:8600 --dns-app='*' 2>&1 | tee agent.log &
        until curl -sf --noproxy '*' -X PUT -d '{"Name": "pay"}' 127.0.0.1:8500/v1/agent/service/register; do sleep 0.1; done
        ip address add 10.8.0.6/24 dev lo && ip address delete 10.9.0.5/24 dev lo && ip route replace default dev lo || exit
        until grep -q 'has lost the agent.*cannot connect to 192.0.2.7:7400' agent.log; do sleep 0.1; done
        dig +short @127.0.0.1 -p 8600 edge.node.roster | grep -x 10.9.0.5 || exit
        ip route add local 192.0.2.7 dev lo src 10.8.0.6 || exit
        "$ROSTER" serve --node-id=1 --data-dir=node --cluster=1=127.0.0.1:7500 --listen=192.0.2.7:7400 --allow-unauthenticated &
        until dig +short @127.0.0.1 -p 8600 edge.node.roster | grep -x 10.8.0.6; do sleep 0.1; done
        curl -sf --noproxy '*' 127.0.0.1:8500/v1/agent/services | grep pay
    """
    assert processes.start("unshare", "--map-root-user", "--net", "sh", "-c", script).wait(TIMEOUT) == 0
