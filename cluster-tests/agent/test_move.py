"""Migrates hosts from Consul to Roster with the commands in docs/guides/from-consul.md. Also tests containers that use an agent."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from cluster import TIMEOUT, wait_until
from conftest import Processes
from machines import Machine, connect

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")

GUIDE = Path(__file__).parents[2] / "docs/guides/from-consul.md"
SPRING = 'exec java -XX:TieredStopAtLevel=1 -jar "$SPRING_JAR" --spring.application.name=shop'

WEB_IN_JSON = json.dumps({"service": {
    "name": "web", "port": 8000, "tags": ["traefik.enable=true", "traefik.http.routers.web.rule=Path(`/page`)"],
    "check": {"http": "http://localhost:8000/page", "interval": "2s"},
}})  # fmt: skip
WEB_IN_HCL = """
service {
  name = "web"
  port = 8000
  tags = ["traefik.enable=true", "traefik.http.routers.web.rule=Path(`/page`)"]
  check {
    tcp = "localhost:8000"
    interval = "2s"
  }
}
"""
DATABASE = json.dumps({
    "Node": "rds", "Address": "db.example", "NodeMeta": {"external-node": "true"},
    "Service": {"Service": "db", "Address": "10.0.0.9", "Port": 6379, "Tags": ["primary"]},
    "Check": {"Name": "by hand", "Status": "passing"},
})  # fmt: skip

# The commands that callers run, each with its acceptable outputs.
CALLS = {
    "curl -sS -m 10 127.0.0.1/page": {"a", "b"},
    "curl -sS -m 10 127.0.0.1/find/web | jq -c sort": {'["http://10.0.0.1:8000","http://10.0.0.2:8000"]'},
    "redis-cli -h primary.db.service.east.consul ping": {"PONG"},
    "dig +short jobs.service.consul": {"10.0.0.3"},
}


def commands_of_the_move() -> list[str]:
    section = GUIDE.read_text().split("\n## The move\n")[1].split("\n## ")[0]
    return re.findall(r"^```sh\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


class Load:
    """Runs each of CALLS in a loop."""

    def __init__(self, machine: Machine) -> None:
        self._logs = {call: machine.path(f"calls-{number}") for number, call in enumerate(CALLS)}
        for call, log in self._logs.items():
            log.touch()
            machine.start(f'while sleep 0.02; do echo "$({{ {call}; }} 2>&1)" >>{log.name}; done')

    def responses(self, call: str) -> list[str]:
        return self._logs[call].read_text().split("\n")[:-1]

    def check_progress(self) -> None:
        """Waits for more calls and checks that they reach every instance, and that no call so far has failed."""
        before = {call: len(self.responses(call)) for call in CALLS}
        wait_until("the calls continue", lambda: all(len(self.responses(call)) > before[call] + 40 for call in CALLS))
        for call, expected in CALLS.items():
            responses = self.responses(call)
            assert set(responses) == set(responses[before[call] :]) == expected, Counter(responses)


def start_consul(host: Machine, ip: str) -> subprocess.Popen[bytes]:
    host.write("/etc/consul.d/consul.hcl", f"""
        datacenter = "east"
        data_dir = "/opt/consul"
        bind_addr = "{ip}"
        server = true
        bootstrap_expect = 3
        retry_join = ["a.example", "b.example", "c.example"]
        retry_interval = "1s"
        disable_update_check = true
        dns_config {{ service_ttl {{ "*" = "0s" }} }}
    """)  # fmt: skip
    return host.start("exec consul agent -config-dir /etc/consul.d")


def test_three_hosts_move_from_consul_without_a_failed_call_or_a_changed_service(alone: Processes) -> None:
    addresses = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3", "db": "10.0.0.9"}
    *hosts, database = connect(alone, addresses)
    a, b, c = hosts
    a.write("/etc/consul.d/web.json", WEB_IN_JSON)
    b.write("/etc/consul.d/web.hcl", WEB_IN_HCL)
    consuls = [start_consul(host, addresses[host.name]) for host in hosts]
    for host in a, b:
        host.write("www/page", host.name)
        host.start("exec python3 -m http.server --directory www 8000 2>/dev/null")
    database.start("exec redis-server --protected-mode no --save ''")
    c.until_succeeds(f"curl -sf -X PUT -d '{DATABASE}' 127.0.0.1:8500/v1/catalog/register")
    # Nothing listens on this instance's port, so a caller that chose it would fail.
    b.run("""curl -sf -X PUT -d '{"Name": "web", "ID": "old/web", "Port": 1}' 127.0.0.1:8500/v1/agent/service/register""")
    b.run("consul maint -enable -service old/web")
    c.run("""curl -sf -X PUT -d '{"Name": "jobs", "Check": {"TTL": "15s"}}' 127.0.0.1:8500/v1/agent/service/register""")
    c.start("while sleep 1; do curl -s -X PUT 127.0.0.1:8500/v1/agent/check/pass/service:jobs || true; done")
    shop = c.start(f"{SPRING} '--spring.cloud.consul.discovery.tags=traefik.enable=true,traefik.http.routers.shop.rule=PathPrefix(`/find`)' "
                   "--spring.cloud.consul.discovery.query-passing=true")  # fmt: skip
    a.start("exec dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --listen-address=127.0.0.1 --server=/consul/127.0.0.1#8600")
    a.start("exec traefik --entrypoints.web.address=:80 --global.checknewversion=false --providers.consulcatalog.watch "
            "--providers.consulcatalog.exposedbydefault=false")  # fmt: skip
    for call, expected in CALLS.items():
        wait_until(f"{call} works", lambda: {a.attempt(call).stdout.strip() for _ in range(4)} == expected, 300)  # noqa: B023
    load = Load(a)
    load.check_progress()

    before, certificates, node, token, agent, copy, relay, copy_outside, compare, change_over, go_back = commands_of_the_move()
    for host in hosts:
        host.run(before)
    a.run(certificates)
    for number, host in enumerate(hosts, 1):
        shutil.copytree(a.path(f"certs/{number}"), host.path("/etc/roster/certs"))
        shutil.copy(a.path("certs/ca.crt"), host.path("/etc/roster/ca.crt"))
        host.start(f"N={number}\n{node}")
    a.until_succeeds("ROSTER_DATA_DIR=/var/lib/roster roster token list")
    a.run(token)
    for host in hosts:
        shutil.copy(a.path("agent.token"), host.path("/etc/roster/agent.token"))
        host.start(agent)
    for host in hosts:
        host.until_succeeds("curl -sf 127.0.0.1:8501/readyz")
        assert host.run(copy) == ""
    relaying = c.start(f"{copy}set +e\n{relay}wait")
    assert a.run(copy + copy_outside) == "true"
    a.until_succeeds(copy + compare)
    for step, machines in [(change_over, [a, c]), (go_back, [a, c]), (change_over, hosts)]:
        for host in machines:
            host.run(step)
            load.check_progress()
    for consul in consuls:
        consul.send_signal(signal.SIGINT)
    for consul in consuls:
        consul.wait()
    # Traefik would keep working with a stale list. A new route proves that it now gets its routes
    # from Roster.
    route = {"Name": "new", "Port": 8000, "Tags": ["traefik.enable=true", "traefik.http.routers.new.rule=Path(`/`)"]}
    b.run(f"curl -sf -X PUT -d '{json.dumps(route)}' 127.0.0.1:8500/v1/agent/service/register")
    a.until_succeeds("curl -sf 127.0.0.1/")
    load.check_progress()

    # The agents now listen on Consul's ports, so the redirect rules are no longer needed.
    for host in hosts:
        host.until_succeeds("test $(ss -Hltun '( sport = 8500 or sport = 8600 )' | wc -l) = 3")
        host.run(go_back)
    relaying.wait(TIMEOUT)
    load.check_progress()
    assert shop.poll() is None
    shop.terminate()
    a.until_succeeds("""test "$(curl -s 127.0.0.1:8500/v1/catalog/services | jq -c keys)" = '["db","jobs","new","web"]'""")


def test_spring_in_a_container_registers_with_its_own_token_and_its_checks_spare_the_host(alone: Processes) -> None:
    host, container = connect(alone, {"host": "172.17.0.1", "container": "172.17.0.2"})
    host.run("roster cert create certs 1=localhost")
    host.start("exec roster serve --node-id 1 --cluster 1=localhost:7500 --data-dir data --certs certs/1")
    host.until_succeeds("ROSTER_DATA_DIR=data roster token list")
    for name in "own", "shop":
        host.run(f"ROSTER_DATA_DIR=data roster token create {name} --grant 'join {name}' --out {name}.token")
    agent = host.start("export ROSTER_ENDPOINT=localhost:7400 ROSTER_CA_FILE=certs/ca.crt ROSTER_TOKEN_FILE=own.token\n"
                       "exec roster agent --ip 172.17.0.1 --listen 127.0.0.1:8500 --listen 172.17.0.1:8500")  # fmt: skip
    host.until_succeeds("curl -sf 127.0.0.1:8500/readyz")
    token = host.path("shop.token").read_text().strip()
    container.start(f"{SPRING} --spring.cloud.consul.host=host.example --spring.cloud.consul.discovery.acl-token={token} "
                    "--spring.cloud.consul.discovery.query-passing=true --management.health.consul.enabled=false")  # fmt: skip
    container.until_succeeds("curl -sf 127.0.0.1:8080/find/shop | grep container.example:8080", 300)

    call = f"curl -sf -H 'X-Consul-Token: {token}' host.example:8500/v1/agent"
    targets = {name: f"http://{name}:8500/readyz" for name in ["127.0.0.1", "localhost", "0.0.0.0", "[::ffff:127.0.0.1]"]}
    checks = [{"CheckID": name, "HTTP": url, "Interval": "1s"} for name, url in targets.items()]
    container.run(f"{call}/service/register -X PUT -d '{json.dumps({'Name': 'shop', 'ID': 'curious', 'Checks': checks})}'")
    container.until_succeeds(f"test $({call}/checks | grep -o 'may not use a loopback' | wc -l) = {len(targets)}")

    # No name server responds, so each lookup blocks its thread long after its check has failed.
    host.run("nft 'add table ip dead; add chain ip dead dns { type filter hook input priority 0; udp dport 53 drop; }'")
    for number in range(4):
        checks = [{"TCP": f"n{number}-{each}.test:1", "Interval": "1s", "Timeout": "100ms"} for each in range(32)]
        container.run(f"{call}/service/register -X PUT -d '{json.dumps({'Name': 'shop', 'ID': str(number), 'Checks': checks})}'")
    container.until_succeeds(f"test $({call}/checks | grep -o 'test:1: no response within' | wc -l) = 128")
    assert len(os.listdir(f"/proc/{agent.pid}/task")) < 64
    own = {"Name": "own", "Check": {"TCP": "localhost:8500", "Interval": "1s"}}
    host.run(f"curl -sf -X PUT -d '{json.dumps(own)}' 127.0.0.1:8500/v1/agent/service/register")
    host.until_succeeds("curl -sf 127.0.0.1:8500/v1/agent/health/service/id/own")
