"""Checks a cluster of three real nodes against its OpenAPI document."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

from cluster import NODES, Cluster, end_with_parent, running_cluster, wait_until
from jsonschema import Draft202012Validator
from openapi_spec_validator import OpenAPIV31SpecValidator

HERE = Path(__file__).parent

# Read timeout of a watch in seconds. Even an idle watch sends a line at least every 10 seconds.
TIMEOUT = 30.0

# Default seed of the generated requests.
SEED = 20261122


def main() -> int:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--seed", type=int, default=SEED, help="seed of the generated requests")
    arguments.add_argument("--max-examples", type=int, default=5, help="number of requests per operation and phase")
    chosen = arguments.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with running_cluster() as cluster:
        document = valid_document(cluster)
        sessions = fill(cluster)
        check_watches(cluster, document, sessions)
        check_name_watch(cluster, document)
        return check_requests(cluster, sessions, chosen.seed, chosen.max_examples)


def valid_document(cluster: Cluster) -> Any:
    """Returns the OpenAPI document after checking that it is valid and the same on all nodes."""
    bodies = {read(cluster, node, "/openapi.json") for node in NODES}
    assert len(bodies) == 1, "the nodes serve different documents"
    document = json.loads(bodies.pop())
    OpenAPIV31SpecValidator(document).validate()
    print(f"the document is valid: {len(document['paths'])} paths", flush=True)
    return document


def read(cluster: Cluster, node: str, path: str) -> bytes:
    with urllib.request.urlopen(cluster.base(node) + path, timeout=TIMEOUT) as response:
        return bytes(response.read())


def fill(cluster: Cluster) -> list[str]:
    """Creates an object of each kind, under the names in `hooks.py`, and returns the ids of the sessions."""
    call = cluster.call
    sessions = [call("POST", "/v1/sessions", {"ttl": "24h"})["session"] for _ in range(2)]
    cluster.register("pay", "a", metadata={"team": "pay"}, payload="AAEC")
    cluster.register("pay", "b", session=sessions[0], ttl=None)
    cluster.register("fetchers", "f1", zone="z")
    call("PUT", "/v1/apps/fetchers/ring", {"replicas": 1})
    call("PUT", "/v1/apps/pay/documents/flow", {"qps": 10})
    scaling = {"shards_per_worker": 4, "max": 9}
    call("PUT", "/v1/shard-sets/main", {"workers": "fetchers", "apps": ["*"], "scaling": scaling})
    worker = "/v1/shard-sets/main/workers/f1"
    wait_until("the worker holds shards", lambda: cluster.get(worker)["shards"])
    call("POST", "/v1/locks/pay/acquire", {"session": sessions[0], "owner": "nightly"})
    call("POST", "/v1/elections/pay/campaign", {"session": sessions[1], "value": "10.0.0.1:8719"})
    return sessions


def check_watches(cluster: Cluster, document: Any, sessions: list[str]) -> None:
    """Checks every line of a watch against the OpenAPI document, from the initial state to the deletion of a shard."""
    line_schema = {"$ref": "#/components/schemas/WatchLine", "components": document["components"]}
    validator = Draft202012Validator(line_schema)
    for accept in ("application/x-ndjson", "text/event-stream"):
        request = urllib.request.Request(cluster.base("1") + "/v1/watch", headers={"Accept": accept})
        kinds: set[str] = set()
        with urllib.request.urlopen(request, timeout=TIMEOUT) as stream:
            assert stream.headers.get_content_type() == accept
            for raw in stream:
                data = raw.removeprefix(b"data: ")
                if not data.startswith(b"{"):
                    continue
                line = json.loads(data)
                validator.validate(line)
                kinds.add(line.get("kind", line["event"]))
                if line["event"] == "initial-state-end":
                    cluster.call("DELETE", "/v1/apps/pay/instances/b")
                if line["event"] == "delete" and line["kind"] == "shard":
                    break
        cluster.register("pay", "b", session=sessions[0], ttl=None)
        missing = {"app", "instance", "shard", "ring", "document", "worker", "lock", "election"} - kinds
        assert not missing, f"the watch had no events of {missing}"
        print(f"the watch matches the document: {accept}", flush=True)


def check_name_watch(cluster: Cluster, document: Any) -> None:
    """Checks the initial state of a name watch against the OpenAPI document."""
    validator = Draft202012Validator({"$ref": "#/components/schemas/WatchLine", "components": document["components"]})
    body = json.dumps({"sequence": 1, "add": ["PAY", "missing"]}).encode()
    headers = {"Accept": "application/x-ndjson", "Content-Type": "application/json"}
    request = urllib.request.Request(cluster.base("1") + "/v1/subscribers/conformance/watch", body, headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT) as stream:
        for line in map(json.loads, stream):
            validator.validate(line)
            if "names" in line:
                break
        else:
            raise AssertionError("the name watch had no initial state")
    cluster.call("DELETE", "/v1/subscribers/conformance")
    print("the name watch matches the document", flush=True)


def check_requests(cluster: Cluster, sessions: list[str], seed: int, max_examples: int) -> int:
    print(f"schemathesis with --seed {seed} --max-examples {max_examples}", flush=True)
    command = [
        sys.executable, "-m", "schemathesis.cli", "--config-file", str(HERE / "schemathesis.toml"),
        "run", f"{cluster.base('2')}/openapi.json", "--seed", str(seed), "--max-examples", str(max_examples),
        "--request-timeout", "10", "--no-color", "--continue-on-failure", "--warnings", "off",
    ]  # fmt: skip
    environment = {**os.environ, "SCHEMATHESIS_HOOKS": "hooks", "SESSIONS": ",".join(sessions)}
    running = subprocess.Popen(command, cwd=HERE, env=environment, preexec_fn=end_with_parent)
    try:
        return running.wait()
    finally:
        running.kill()
        running.wait()


if __name__ == "__main__":
    sys.exit(main())
