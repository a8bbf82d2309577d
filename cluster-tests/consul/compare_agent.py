"""Sends the same generated registrations, reports and restarts to an agent of Consul and to one of Roster, and compares their
responses field by field. The arguments are the address of a new node with the datacenter `east`, and a seed.

It fails on any difference that docs/guides/from-consul.md does not list, and on any listed difference that did not occur.
"""

import contextlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from pathlib import Path

from cluster import end_with_parent, free_ports, wait_until
from compare import PATIENCE, http, is_ready

GUIDE = Path(__file__).parents[2] / "docs/guides/from-consul.md"
ROUNDS = 150
RESTART_EVERY = 50

# A service is removed after this many changes, since Roster delays the updates of a service that
# flaps.
CHANGES_MAX = 5

HOST = "host-1"
IDS = ["pay-1", "db/one", "cart:80", "pay"]
NAMES = ["pay", "ORDERS"]
OUTSIDE = "rds"
OUTSIDE_IDS = ["managed", "managed/2"]
ABSENT = object()

# The routes of Consul 1.7.3 that are not compared below.
ROUTES = """
    acl/tokens agent/connect/ca/roots agent/force-leave/x agent/host agent/join/x agent/leave agent/maintenance agent/metrics
    agent/monitor agent/reload agent/token/default catalog/connect/x catalog/node-services/x
    config/x connect/intentions coordinate/nodes discovery-chain/x event/list health/connect/x internal/ui/nodes
    kv/x operator/raft/configuration query session/list snapshot status/leader status/peers txn
""".split()


def rows(heading):
    """Returns the cells of the table below a heading of the guide."""
    section = GUIDE.read_text().split(f"## {heading}\n")[1].split("\n#")[0]
    return [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| `")]


def quoted(cell):
    return re.findall("`([^`]+)`", cell)


def is_listed(row, field, theirs, ours):
    """Returns whether a table row covers this difference. A cell is `absent`, JSON, or prose, which matches any string, number, list or object."""

    def fits(cell, value):
        if cell.startswith("absent") or value is ABSENT:
            return cell.startswith("absent") and value is ABSENT
        if cell.startswith("`"):
            return json.dumps(json.loads(quoted(cell)[0])) == json.dumps(value)
        return value is not None

    is_of_field = any(f".{field}".endswith(f".{name}") for name in quoted(row[0]))
    is_exact = any(cell.startswith(("`", "absent")) for cell in row[1:])
    return is_of_field and fits(row[1], theirs) and fits(row[2], ours) and (is_exact or type(theirs) is type(ours))


class Agent:
    def __init__(self, command, port):
        self.command, self.base = command, f"http://127.0.0.1:{port}"
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, preexec_fn=end_with_parent)
        wait_until(f"{self.command[0]} has a leader", lambda: is_ready(self.base), PATIENCE)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def call(self, method, path, body=None):
        """Returns the status, and the body as JSON or else as text."""
        request = urllib.request.Request(f"{self.base}/v1/{path}", body and json.dumps(body).encode(), method=method)
        try:
            response = http.open(request, timeout=PATIENCE)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            text = response.read().decode()
        with contextlib.suppress(ValueError):
            return response.status, json.loads(text)
        return response.status, text


class Writes:
    """Generates the writes, and tracks which services and checks exist as a result."""

    def __init__(self, seed):
        self.chance, self.changes, self.kinds = random.Random(seed), {}, {}
        self.outside_ids = set()

    def some(self, **choices):
        return {name: self.chance.choice(values) for name, values in choices.items() if self.chance.random() < 0.5}

    def check(self, service, place):
        # Consul first runs a check at a random time within its interval, so it never runs these. It
        # would keep the status of a TTL check that changes to another kind, so each `place` always
        # has the same kind.
        closed, rarely = "127.0.0.1:1", {"Interval": "8000h"}
        ttl = {"TTL": "1h", **self.some(Status=["passing", "warning", "critical"])}
        http = {"HTTP": f"http://{closed}/health", **self.some(Method=["POST"], Header=[{"A": ["b"]}], TLSSkipVerify=[True])}
        kinds = [ttl, ttl, ttl, ttl, http | rarely, {"TCP": closed} | rarely, {"GRPC": closed} | rarely]
        kind = kinds[self.kinds[service].setdefault(place, self.chance.randrange(len(kinds)))]
        return kind | self.some(
            Name=["disk"], Notes=["ask Ann", ""], Timeout=["1s"], OutputMaxSize=[8192], DeregisterCriticalServiceAfter=["1h"],
        )  # fmt: skip

    def fields(self):
        """Returns a random subset of the service fields that both the agent's API and the catalogue accept."""
        return self.some(
            Address=["", "127.0.0.7", "::1", "db.example"],
            Port=[0, 80, 65535],
            Tags=[None, [], ["metrics"], ["v1.2", "Blue", "a=1", "Blue", "", "x,y"]],
            Meta=[None, {}, {"metrics": "/m", "empty": ""}],
            TaggedAddresses=[{}, {"grpc": {"Address": "grpc://127.0.0.7:9000", "Port": 9000}}],
            Weights=[{"Passing": 3, "Warning": 3}, {"Passing": 2000}, {"Passing": 65535, "Warning": 1}],
        )

    def service(self, service):
        one, two = (self.check(service, "numbered") for _ in range(2))
        return {"ID": service, "Name": NAMES[IDS.index(service) % len(NAMES)]} | self.fields() | self.some(
            # With this setting, Consul may undo a change of tags: see
            # findings/consul-undoes-new-tags.sh.
            EnableTagOverride=[False, self.changes[service] == 1],
            Kind=[""],
            Connect=[None, {"Native": False}],
            Proxy=[None, {"MeshGateway": {}, "Expose": {}}],
            Check=[None, one | {"ServiceID": service}],
            Checks=[None, [], [two], [two, self.check(service, "own") | {"CheckID": f"own:{service}"}]],
        )

    def outside(self):
        """Returns the path and body of a catalogue write. The node is removed with its last service, as in Roster."""
        pick, node = self.chance.choice, {"Node": OUTSIDE} | self.some(Datacenter=["east", ""])
        service = pick(OUTSIDE_IDS)
        if service in self.outside_ids and self.chance.random() < 0.3:
            if self.chance.random() < 0.3:
                return "catalog/deregister", node | {"CheckID": f"{service}:a"}
            self.outside_ids.remove(service)
            return "catalog/deregister", node | ({"ServiceID": service} if self.outside_ids else {})
        self.outside_ids.add(service)
        check = {"CheckID": f"{service}:{pick('ab')}", "Name": "by hand", "ServiceID": service}
        return "catalog/register", node | {
            "Address": pick(["127.0.0.8", "rds.example"]),
            "Service": {"ID": service, "Service": NAMES[OUTSIDE_IDS.index(service)]} | self.fields(),
        } | self.some(
            NodeMeta=[{"external-node": "true"}],
            TaggedAddresses=[{"lan": "127.0.0.8", "wan": "127.0.0.9"}],
            SkipNodeUpdate=[True],
            Check=[check | self.some(Status=["passing", "warning", "critical"], Output=["seen"], Definition=[{"TCP": "127.0.0.1:1"}])],
        )  # fmt: skip

    def next(self, checks):
        """Returns the path and body of the next write. `checks` is the response of `agent/checks`."""
        if self.chance.random() < 0.2:
            return self.outside()
        path, body = self.of_agent(checks)
        return f"agent/{path}", body

    def of_agent(self, checks):
        pick = self.chance.choice
        service = pick(IDS)
        changes = self.changes[service] = self.changes.get(service, 0) + 1
        self.kinds.setdefault(service, {})
        # During maintenance, Consul would end the maintenance because of this parameter, and would
        # ignore a new reason.
        is_in_maintenance = f"_service_maintenance:{service}" in checks
        replaces = not is_in_maintenance and self.chance.random() < 0.3
        enable = "false" if is_in_maintenance else pick(["true", "true&reason=disk", "false"])
        register = f"service/register{'?replace-existing-checks=true' * replaces}", self.service(service)
        if changes == 1:
            return register
        if changes > CHANGES_MAX:
            del self.changes[service], self.kinds[service]
            return f"service/deregister/{service}", None
        writes = [
            register,
            (f"service/maintenance/{service}?enable={enable}", None),
            ("check/register", self.check(service, "added") | {"ID": f"added:{service}", "Name": "added", "ServiceID": service}),
        ]
        if self.chance.random() < 0.2:
            writes.append(("check/register", {"Name": "of-host", "TTL": "1h"} | self.some(Status=["passing", "warning"])))
        for check in (check for _, check in sorted(checks.items()) if check["ServiceID"] in (service, "")):
            if check["Type"] != "maintenance":
                writes.append((f"check/deregister/{check['CheckID']}", None))
            if check["Type"] == "ttl":
                writes.append((f"check/{pick(['pass', 'pass', 'warn', 'fail'])}/{check['CheckID']}{pick(['', '?note=seen'])}", None))
                writes.append((f"check/update/{check['CheckID']}", {"Status": pick(["passing", "warning", "critical"]), "Output": "done"}))
        return pick(writes)


def reads():
    """Yields each read, as its route and the rest of its path."""
    for route in ["agent/self", "agent/members", "agent/services", "agent/checks", "catalog/services", "catalog/nodes", "catalog/datacenters"]:
        yield route, ""
    yield "health/state", "/any"
    for node in [HOST, HOST.upper(), OUTSIDE, "missing"]:
        yield from [("catalog/node", f"/{node}"), ("health/node", f"/{node}")]
    for service in IDS:
        yield from [("agent/service", f"/{service}"), ("agent/health/service/id", f"/{service}")]
    for name in [*NAMES, "orders"]:
        yield from [("agent/health/service/name", f"/{name}{query}") for query in ["", "?format=text"]]
        yield from [(route, f"/{name}{query}") for route in ["health/service", "catalog/service"] for query in ["", "?tag=blue&tag=a%3D1&dc=east"]]
        yield "health/checks", f"/{name}"


def by_id(checks):
    return {f"{check['Node']}/{check['CheckID']}": check for check in checks}


def by_name(route, body):
    """Turns unordered lists into objects, and omits the service that Consul registers for itself."""
    match route, body:
        case "agent/self", dict():
            return body | {"DebugConfig": " ".join(sorted(body["DebugConfig"]))}
        case "catalog/services", dict():
            return {name: sorted(tags) for name, tags in body.items() if name != "consul"}
        case "catalog/node", dict():
            body["Services"].pop("consul", None)
        case "catalog/nodes", list():
            return sorted(body, key=lambda node: node["Node"])
        case "catalog/service", list():
            return {entry["ServiceID"]: entry for entry in body}
        case "health/service", list():
            return {entry["Service"]["ID"]: entry | {"Checks": by_id(entry["Checks"])} for entry in body}
        case "health/node" | "health/checks" | "health/state", list():
            return by_id(body)
        case "agent/health/service/name", list():
            return {entry["Service"]["ID"]: by_name("agent/health/service/id", entry) for entry in body}
        case "agent/health/service/id", {"Checks": list(checks)}:
            return body | {"Checks": {check["CheckID"]: check for check in checks}}
    return body


def named(field, key, value):
    """Returns a field's name in the guide, where a check's id is replaced by its kind and a service's id is omitted."""
    if isinstance(value, dict) and "CheckID" in value:
        of_service = "Check" if field.startswith("agent/") else "CatalogCheck"
        key = "Serf" if value["CheckID"] == "serfHealth" else "Maintenance" if value["CheckID"].startswith("_") else of_service
    return field if key in IDS + OUTSIDE_IDS else f"{field}.{key}"


def differences(field, theirs, ours):
    """Yields each field that differs, with both values."""
    if field.endswith("TaggedAddresses") and ours is ABSENT:
        ours = {}
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for key in theirs.keys() | ours.keys():
            name = named(field, key, theirs.get(key, ours.get(key)))
            yield from differences(name, theirs.get(key, ABSENT), ours.get(key, ABSENT))
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for pair in zip(theirs, ours):
            yield from differences(field, *pair)
    elif type(theirs) is not type(ours) or theirs != ours:
        yield field, theirs, ours


def compare_reads(consul, roster, listed, seen):
    """Returns the differences that are not `listed`. For the listed ones, adds their table rows to `seen`."""
    unlisted = {}
    for route, rest in reads():
        responses = [agent.call("GET", route + rest) for agent in (consul, roster)]
        (their_status, theirs), (our_status, ours) = responses
        found = list(differences(f"{route}.status", their_status, our_status))
        if their_status != 404 or not isinstance(theirs, str):
            found += differences(route, by_name(route, theirs), by_name(route, ours))
        for difference in found:
            lines = {number for number, row in enumerate(listed) if is_listed(row, *difference)}
            seen |= lines
            if not lines:
                field, *values = difference
                theirs, ours = ("absent" if value is ABSENT else json.dumps(value) for value in values)
                unlisted[field] = f"GET {route}{rest}: {field}\n  Consul: {theirs}\n  Roster: {ours}"
    return unlisted


def compare(consul, roster, seed):
    writes, listed, seen, done, unlisted = Writes(seed), rows("Differences in the responses"), set(), [], {}

    def agree():
        nonlocal unlisted
        unlisted = compare_reads(consul, roster, listed, seen)
        return not unlisted

    for number in range(1, ROUNDS + 1):
        if number % RESTART_EVERY == 0:
            done.append("a restart")
            checks = [check for check in consul.call("GET", "agent/checks")[1].values() if check["Type"] == "ttl"]
            for agent in consul, roster:
                # Consul persists only a status that was reported.
                for check in checks:
                    agent.call("PUT", f"agent/check/update/{check['CheckID']}", {"Status": check["Status"], "Output": "again"})
                agent.stop()
                agent.start()
        else:
            path, body = writes.next(consul.call("GET", "agent/checks")[1])
            done.append(f"PUT {path} {json.dumps(body)}")
            responses = [agent.call("PUT", path, body) for agent in (consul, roster)]
            if responses[0] != responses[1] or responses[0][0] != 200:
                sys.exit(f"compare: {done[-1]}\n  Consul: {responses[0]}\n  Roster: {responses[1]}")
        try:
            # Both agents update their catalogue only after they have responded.
            wait_until("the responses agree", agree)
        except (AssertionError, TimeoutError):
            sys.exit("\n".join(["compare: after", *done[-8:], "these responses differ:", *unlisted.values()]))
    return [" | ".join(row) for number, row in enumerate(listed) if number not in seen]


def wrong_routes(roster):
    """Returns the routes that are served although the guide says that they are not, and the reverse."""
    listed = tuple(name for row in rows("Routes that are not served") for name in quoted(row[0]))
    return [route for route in ROUTES if ("not Consul" in str(roster.call("GET", route)[1])) != route.startswith(listed)]


def main(node, seed="1"):
    web, server, serf, port = free_ports(4)
    with tempfile.TemporaryDirectory() as directory:
        consul = Agent([
            "consul", "agent", "-server", "-bootstrap", f"-node={HOST}", f"-data-dir={directory}/consul", "-bind=127.0.0.1",
            "-datacenter=east",
            f"-http-port={web}", f"-server-port={server}", f"-serf-lan-port={serf}", "-serf-wan-port=-1", "-dns-port=-1",
            "-hcl=disable_update_check=true performance { raft_multiplier=1 }",
        ], web)  # fmt: skip
        roster = Agent([
            os.environ["ROSTER"], "agent", f"--endpoint={node}", f"--hostname={HOST}", f"--data-dir={directory}/roster", "--ip=127.0.0.1",
            f"--listen=127.0.0.1:{port}", "--ttl=10m",
        ], port)  # fmt: skip
        try:
            unseen, routes = compare(consul, roster, int(seed)), wrong_routes(roster)
        finally:
            consul.stop()
            roster.stop()
    if unseen or routes:
        sys.exit("\n".join([f"compare: {GUIDE.name} is wrong about", *unseen, *routes]))
    print(f"seed {seed}: after each of {ROUNDS} changes, the agents differ only as {GUIDE.name} says")


if __name__ == "__main__":
    main(*sys.argv[1:])
