"""Sends the same generated calls for keys, sessions and transactions to Consul and to an agent of Roster, and fails if their
responses differ. The arguments are the address of a new node, and a seed.

It avoids the differences that docs/guides/kv.md lists: every written value is new, and `LockIndex` is not compared.
"""

import base64
import itertools
import json
import os
import random
import sys

from cluster import free_ports
from compare_agent import Agent

ROUNDS = 1_500
KEYS = ["a", "a/", "a/x", "a/x/y", "a/z z", "ab", "b"]
VERBS = "set cas lock unlock get get-tree check-index check-session check-not-exists delete delete-cas delete-tree".split()
READS = ["", "raw", "recurse", "recurse&raw", "keys", "keys&separator=/", "stale", "consistent&recurse"]


class Side:
    """One of the two stores, with its own ids and indexes."""

    def __init__(self, agent):
        self.agent, self.sessions = agent, []

    def index(self, key, kind):
        """Returns an index for a check-and-set: the key's own, an older one, or 0."""
        status, found = self.agent.call("GET", f"kv/{quoted(key)}")
        current = found[0]["ModifyIndex"] if status == 200 else 1
        return {"current": current, "older": max(1, current - 1), "none": 0}[kind]

    def step(self, chance, values):
        """Makes a random call, and returns its path and its comparable response."""
        method, path, body = self.draw(chance, values)
        status, response = self.agent.call(method, path, body)
        if path == "session/create":
            self.sessions.append(response["ID"])
        # The texts of errors differ.
        return f"{method} {path} {json.dumps(body)}", (status, None if status >= 400 and isinstance(response, str) else self.comparable(response))

    def draw(self, chance, values):
        pick = chance.choice
        if len(self.sessions) < 2 or chance.random() < 0.03:
            options = {"Name": "s", "Behavior": pick(["release", "delete"]), "LockDelay": "0s", "TTL": pick(["", "3600s"]), "Checks": []}
            return "PUT", "session/create", options
        key, session = pick(KEYS), pick(self.sessions[-3:])
        cas = f"cas={self.index(key, pick(['current', 'current', 'older', 'none']))}"
        operations = [self.operation(chance, values) for _ in range(pick([1, 2, 3]))]
        writes = ["", "flags=7", cas, f"acquire={session}", f"acquire={session}", f"release={session}"]
        return pick([
            *[("GET", f"kv/{quoted(key)}?{pick(READS)}", None)] * 4,
            *[("PUT", f"kv/{quoted(key)}?{pick(writes)}", next(values))] * 6,
            *[("PUT", "txn", operations)] * 4,
            ("GET", f"kv/?{pick(['keys', 'keys&separator=/', 'recurse'])}", None),
            ("DELETE", f"kv/{quoted(key)}?{pick(['', 'recurse', cas])}", None),
            ("PUT", f"session/{pick(['renew', 'renew', 'destroy'])}/{session}", None),
        ])  # fmt: skip

    def operation(self, chance, values):
        key, value = chance.choice(KEYS), base64.b64encode(str(next(values)).encode()).decode()
        verb, index = chance.choice(VERBS), self.index(key, chance.choice(["current", "current", "older", "none"]))
        session = chance.choice(self.sessions[-3:])
        uses_session = verb in ("lock", "unlock", "check-session")
        return {"KV": {"Verb": verb, "Key": key, "Value": value, "Index": index} | ({"Session": session} if uses_session else {})}

    def comparable(self, value):
        match value:
            case {"Errors": [first, *_]}:
                return first["OpIndex"]
            case {"Errors": None}:
                return self.comparable(value["Results"] or [])
            case dict():
                ignored = ("CreateIndex", "ModifyIndex", "LockIndex", "NodeChecks", "ServiceChecks")
                return {name: self.comparable(item) for name, item in value.items() if name not in ignored}
            case list():
                return [self.comparable(item) for item in value]
        return self.sessions.index(value) if value in self.sessions else value


def quoted(key):
    return key.replace(" ", "%20")


def compare(consul, roster, seed):
    sides = [(Side(agent), random.Random(seed), itertools.count(1)) for agent in (consul, roster)]
    for _ in range(ROUNDS):
        (call, theirs), (_, ours) = (side.step(chance, values) for side, chance, values in sides)
        if theirs != ours:
            sys.exit(f"compare: {call}\n  Consul: {theirs}\n  Roster: {ours}")
    print(f"seed {seed}: {ROUNDS} calls for keys and sessions got the same responses")


def main(node, seed="1"):
    web, server, serf, port = free_ports(4)
    consul = Agent([
        "consul", "agent", "-dev", "-node=host-1", "-bind=127.0.0.1", f"-http-port={web}", f"-server-port={server}",
        f"-serf-lan-port={serf}", "-serf-wan-port=-1", "-dns-port=-1", "-grpc-port=-1", "-hcl=disable_update_check=true",
    ], web)  # fmt: skip
    roster = Agent([os.environ["ROSTER"], "agent", f"--endpoint={node}", "--hostname=host-1", "--ip=127.0.0.1", f"--listen=127.0.0.1:{port}"], port)
    try:
        compare(consul, roster, int(seed))
    finally:
        consul.stop()
        roster.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
