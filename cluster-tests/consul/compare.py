"""Sends the same generated calls to Consul and to Roster, and fails if their responses differ. The arguments are the address of
a new node, and a seed. `expected_to_differ` and `comparable` hold the differences that docs/guides/discovery/consul.md lists.
"""

import contextlib
import gzip
import json
import random
import subprocess
import sys
import urllib.error
import urllib.request

from cluster import end_with_parent, free_ports, wait_until

ROUNDS = 40
READS_PER_ROUND = 20
PATIENCE = 120

APPS = ["pay", "ORDERS", "Cart"]
METADATA = {"blue": "", "Zone": "a", "build": "47"}
TAGS = ["blue", "Zone=a", "build=47"]
STATES = ["passing", "critical", "warning", "any"]
PARAMETERS = """
    passing passing=1 passing=true passing=True passing=false passing=False passing=0
    tag=blue tag=BLUE tag=zone%3Da tag=build%3D47 tag=red
    dc= dc=dc1 dc=dc2 ns= ns=team filter= index= index=0 index=1&wait=1ms index=soon wait= wait=1s wait=soon
    stale consistent near=_agent unknown=1
""".split()
HEADERS = ["X-Consul-KnownLeader", "X-Consul-LastContact"]

http = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def call(base, method, path, body=None):
    """Returns the status, the headers and, after a success, the JSON of the response."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", "Accept-Encoding": "gzip"}
    try:
        with http.open(urllib.request.Request(base + path, data, headers, method=method), timeout=PATIENCE) as response:
            text = response.read()
            if response.headers["Content-Encoding"] == "gzip":
                text = gzip.decompress(text)
            return response.status, response.headers, json.loads(text or "null")
    except urllib.error.HTTPError as error:
        return error.code, error.headers, None


def write(base, method, path, body=None):
    status, _, _ = call(base, method, path, body)
    if status >= 300:
        sys.exit(f"compare: {method} {base}{path} got {status}")


def change(chance, consul, roster, live):
    """Registers, changes or removes an instance in both registries. In Consul, it is a node with one service and its check."""
    app = chance.choice(APPS)
    name = f"{app.lower()}-{chance.randrange(4)}"
    path = f"/v1/apps/{app}/instances/{name}"
    if name in live and chance.random() < 0.3:
        live.remove(name)
        write(consul, "PUT", "/v1/catalog/deregister", {"Node": name})
        write(roster, "DELETE", path)
        return
    live.add(name)
    ip, port, weight = f"127.0.0.{chance.randrange(1, 9)}", chance.randrange(1, 9999), chance.randrange(1, 4)
    metadata = dict(sorted(chance.sample(list(METADATA.items()), chance.randrange(4))))
    tags = chance.sample(TAGS, chance.randrange(4))
    is_healthy = chance.random() < 0.7
    health = {"status": "healthy" if is_healthy else "unhealthy"}
    write(roster, "PUT", path, {"ip": ip, "port": port, "weight": weight, "metadata": metadata, "tags": tags, "health": health, "ttl": "1h"})
    service = {
        "ID": name, "Service": app, "Address": ip, "Port": port, "Meta": metadata, "Tags": tags,
        "Weights": {"Passing": weight, "Warning": weight},
    }
    check = {
        "CheckID": f"service:{name}", "Name": "heartbeat", "ServiceID": name, "Type": "ttl",
        "Status": "passing" if is_healthy else "critical", "Output": "up" if is_healthy else "unhealthy",
    }
    write(consul, "PUT", "/v1/catalog/register", {"Node": name, "Address": ip, "Service": service, "Check": check})


def random_query(chance):
    app = chance.choice([str.lower, str.upper, str])(chance.choice([*APPS, "missing"]))
    path = chance.choice([
        f"health/service/{app}", f"health/service/{app}", f"catalog/service/{app}", f"health/checks/{app}",
        f"health/state/{chance.choice(STATES)}", "catalog/services", "catalog/nodes", f"catalog/node/{app}-1", f"health/node/{app}-1",
    ])
    chosen = {parameter.split("=")[0]: parameter for parameter in chance.sample(PARAMETERS, chance.randrange(3))}
    return f"/v1/{path}?{'&'.join(chosen.values())}"


def expected_to_differ(path):
    return "stale" in path and "consistent" in path or "nodes" in path and "ns=team" in path


def comparable(value):
    """Normalizes a response: removes list order, index values, differences between empty values, and Consul's own service."""
    if isinstance(value, dict):
        return {
            key: isinstance(item, int) if key in ("CreateIndex", "ModifyIndex") else comparable(item)
            for key, item in value.items()
            if key != "consul"
        } or None
    if isinstance(value, list):
        others = [comparable(item) for item in value if not (isinstance(item, dict) and item.get("Node") == "consul")]
        return sorted(others, key=lambda item: json.dumps(item, sort_keys=True)) or None
    return value


def seen(base, path):
    status, headers, body = call(base, "GET", path)
    if status != 200:
        return "rejected"
    has_index = 0 < int(headers["X-Consul-Index"]) < 10**14
    return {"index": has_index, **{name: headers[name] for name in HEADERS}, "body": comparable(body)}


def compare(consul, roster, seed):
    chance, live, differences = random.Random(seed), set(), {}
    for _ in range(ROUNDS):
        change(chance, consul, roster, live)
        for path in (random_query(chance) for _ in range(READS_PER_ROUND)):
            theirs, ours = seen(consul, path), seen(roster, path)
            if theirs != ours and not expected_to_differ(path):
                differences[path] = theirs, ours
    for path in sorted(differences, key=len)[:8]:
        theirs, ours = (json.dumps(response, sort_keys=True) for response in differences[path])
        print(f"GET {path}\n  Consul: {theirs}\n  Roster: {ours}")
    print(f"seed {seed}: {len(differences)} of {ROUNDS * READS_PER_ROUND} responses differ")
    return 1 if differences else 0


def is_ready(base):
    with contextlib.suppress(OSError):
        return call(base, "GET", "/v1/catalog/services?consistent")[0] == 200
    return False


def main(node, seed="1"):
    web, server, serf = free_ports(3)
    command = [
        "consul", "agent", "-dev", "-node=consul", "-bind=127.0.0.1", "-log-level=err", f"-http-port={web}",
        f"-server-port={server}", f"-serf-lan-port={serf}", "-serf-wan-port=-1", "-dns-port=-1", "-grpc-port=-1",
        "-hcl=disable_update_check=true",
    ]
    consul = f"http://127.0.0.1:{web}"
    subprocess.Popen(command, stdout=subprocess.DEVNULL, preexec_fn=end_with_parent)
    wait_until("Consul has a leader", lambda: is_ready(consul), PATIENCE)
    return compare(consul, f"http://{node}", int(seed))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
