#!/usr/bin/env python3
"""Sends each command and each peer RPC at its maximum size, and measures how long Raft's threads are busy with it.

    bench/largest.py target/release/roster OLD

A probe continuously sends requests to each node's peer port, which is served by the Raft threads. The column "Raft's
threads" shows the most CPU time that these threads used on any node while one probe request was waiting. The column
"Response" shows how long the client waited. If a request has no size limit, a token's default quotas determine its
size. Requires Linux. On a machine with more than four cores, run the script under `taskset -c 0-3`.
"""

import argparse
import asyncio
import base64
import json
import multiprocessing
import os
import resource
import socket
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import ExitStack, asynccontextmanager, suppress
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path
from typing import Any

API_PORT, PEER_PORT = 17401, 17501
LEADER, FOLLOWER = 0, 1
OBJECTS, ATTACHMENTS, BATCH, STATIC_SHARDS, WATCHES, NAMES = 25_000, 10_000, 5_000, 100_000, 5_000, 12_000
METADATA = {f"{key:x}": "v" * 60 for key in range(256)}
LARGEST_INSTANCE = {"ttl": "1h", "metadata": METADATA, "payload": base64.b64encode(bytes(64 << 10)).decode()}
# A frame without a header, which a node rejects.
PROBE = bytes([0, 0, 0, 4, 0, 0, 0, 0])


def probe(pid: int, port: int, longest_ns: Synchronized) -> None:
    core = next(it for it in Path(f"/proc/{pid}/task").iterdir() if (it / "comm").read_text() == "core\n")
    stat = os.open(core / "schedstat", os.O_RDONLY)
    # Otherwise the measurement would include the time that the probe waits for a core.
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))

    def cpu_ns() -> int:
        return int(os.pread(stat, 64, 0).split()[0])

    with socket.create_connection(("127.0.0.1", port)) as peer:
        while True:
            before = cpu_ns()
            peer.send(PROBE)
            peer.recv(4096)
            longest_ns.value = max(longest_ns.value, cpu_ns() - before)
            time.sleep(0.002)


async def send(line: str, body: object = None, node: int = FOLLOWER) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    text = b"" if body is None else json.dumps(body).encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", API_PORT + node)
    writer.write(f"{line} HTTP/1.0\r\nhost: 127.0.0.1\r\ncontent-length: {len(text)}\r\n\r\n".encode() + text)
    return reader, writer


async def call(line: str, body: object = None, node: int = FOLLOWER) -> Any:
    reader, writer = await send(line, body, node)
    head, _, text = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    if not head[9:].startswith(b"2"):
        raise OSError(f"{line[:80]}: {head[9:12].decode()} {text[:300].decode()}")
    return json.loads(text) if text.startswith(b"{") else None


async def register(app: str, count: int, **fields: object) -> None:
    for first in range(0, count, BATCH):
        ids = range(first, min(count, first + BATCH))
        await call("POST /v1/instances:batch", {"items": [{"op": "register", "app": app, "id": str(it), **fields} for it in ids]})


async def until(path: str, key: str, wanted: object) -> None:
    while (await call(f"GET {path}"))["counts"][key] != wanted:
        await asyncio.sleep(0.05)


@asynccontextmanager
async def waiting(requests: list[tuple[str, object]], node: int = FOLLOWER) -> AsyncIterator[None]:
    """Sends requests and keeps their connections open, without reading the responses."""
    connections = [await send(line, body, node) for line, body in requests]
    await asyncio.sleep(5)
    yield
    for _, writer in connections:
        writer.close()
    await asyncio.sleep(2)


class Table:
    def __init__(self, longest_ns: Synchronized) -> None:
        self.longest_ns = longest_ns
        print("| | Raft's threads | Response |\n|---|---|---|")

    async def row(self, what: str, *requests: Awaitable[Any]) -> Any:
        await asyncio.sleep(0.5)
        self.longest_ns.value, began = 0, time.monotonic()
        results = await asyncio.gather(*requests, return_exceptions=True)
        failures = [it for it in results if isinstance(it, Exception)]
        took = f"{(time.monotonic() - began) * 1e3:.0f} ms" + "".join(f"; {len(failures)} failed: {it}" for it in failures[:1])
        # The other nodes may still be at work.
        await asyncio.sleep(1)
        print(f"| {what} | {self.longest_ns.value / 1e6:.0f} ms | {took} |", flush=True)
        return results[0]


async def instances(table: Table) -> None:
    one = "/v1/apps/one/instances/a"
    await table.row("Register: 80 KiB", call(f"PUT {one}", LARGEST_INSTANCE))
    await table.row("Patch: 256 keys", call(f"PATCH {one}", {"metadata": dict.fromkeys(METADATA, "w")}))
    await table.row("PutDocument: 128 KiB", call("PUT /v1/apps/one/documents/d", [0] * 43_000))
    await table.row("DeleteDocument", call("DELETE /v1/apps/one/documents/d"))
    await table.row("Batch: 5,000 instances", register("many", BATCH, ttl="1h"))
    apps = [{"op": "register", "app": f"app-{it}", "id": "a", "ttl": "1h"} for it in range(OBJECTS // 2)]
    for first in range(0, len(apps), BATCH):
        await call("POST /v1/instances:batch", {"items": apps[first : first + BATCH]})
    await table.row("PutApp: with metrics, among 12,500", call("PUT /v1/apps/one", {"metrics": True}))
    await register("many", OBJECTS, ttl="1h", weight=40)
    await table.row("PutRing: a million slots", call("PUT /v1/apps/many/ring", {}))
    await table.row("PutOverride: on that ring", call("PUT /v1/apps/many/instances/0/override", {"state": "draining"}))
    await table.row("ClearOverride", call("DELETE /v1/apps/many/instances/0/override"))
    await table.row("Deregister", call("DELETE /v1/apps/many/instances/0"))
    await table.row("CompactRing", call("POST /v1/apps/many/ring/compact"))
    await table.row("DeleteRing", call("DELETE /v1/apps/many/ring"))
    await table.row("`/leader/last-heard`: 10,000 sessions", call("GET /v1/apps/many/instances?limit=10000&heartbeats=true"))
    beats = (call(f"PUT /v1/apps/many/instances/{it + 1}/heartbeat") for it in range(4_096))
    await table.row("`/leader/heartbeats`: 4,096 at once", *beats)
    await table.row("`/leader/read-index`: 4,096 at once", *(call("GET /v1/apps/one") for _ in range(4_096)))
    await table.row("`/peer/status`: 100 at once", *(call("GET /v1/cluster") for _ in range(100)))
    large = (call(f"PUT /v1/apps/large/instances/{it}", LARGEST_INSTANCE) for it in range(500))
    await table.row("`/leader/propose`, `/raft/append`: 40 MiB at once", *large)


async def shard_sets(table: Table) -> None:
    await register("workers", 2, ttl="1h")
    path, config = "/v1/shard-sets/static", {"workers": "workers", "copies": 2}
    await call(f"PUT {path}", {**config, "shards": 1})

    async def grow_and_assign() -> None:
        await call(f"PUT {path}", {**config, "shards": STATIC_SHARDS})
        await until(path, "unassigned", 0)

    await table.row("PutShardSet, Rebalance: 100,000 static shards", grow_and_assign())
    held = (await call(f"GET {path}/workers/0"))["shards"][:10_000]
    released = [{"shard": it["shard"], "fencing_token": it["fencing_token"]} for it in held]
    await table.row("Release: 10,000 shards", call(f"POST {path}/workers/0/release", {"shards": released}))
    await until(path, "unassigned", 0)
    await table.row("PutShardSet: 100,000 shards get costs", call(f"PUT {path}", {**config, "shards": STATIC_SHARDS, "cost": "reported"}))
    names = [it["shard"] for it in (await call(f"GET {path}/workers/1"))["shards"][:10_000]]
    await table.row("`/leader/costs`: 10,000 shards", call(f"POST {path}/workers/1/costs", {"costs": dict.fromkeys(names, 2.5)}))
    await table.row("MoveShards: 10,000 shards", call(f"POST {path}/move", {"shards": names, "to": "1"}))
    await table.row("RetryShards", call(f"POST {path}/retry"))

    async def lose_and_assign() -> None:
        await call("DELETE /v1/apps/workers/instances/0")
        await until(path, "unassigned", 0)

    await table.row("Deregister, Rebalance by costs: a worker with 50,000", lose_and_assign())
    await table.row("DeleteShardSet", call(f"DELETE {path}"))
    sets = (call(f"PUT /v1/shard-sets/s{it}", {"workers": "workers", "apps": ["many"]}) for it in range(8))
    await table.row("PutShardSet: 8 of 25,000 instances", *sets)
    await until("/v1/shard-sets/s7", "unassigned", 0)
    await table.row("DeleteApp: those instances", call("DELETE /v1/apps/many?cascade=true"))


async def sessions(table: Table) -> None:
    host = {"name": "h", "address": "127.0.0.1", "version": "1"}
    session = (await table.row("OpenSession", call("POST /v1/sessions", {"ttl": "1h", "host": host})))["session"]
    await register("hosted", ATTACHMENTS, session=session)
    await table.row("DrainHost: 10,000 instances", call("PUT /v1/hosts/h/drain?force=true", {"reason": "r" * 1_024}))
    await table.row("ResumeHost", call("DELETE /v1/hosts/h/drain"))
    await table.row("CloseSession", call(f"DELETE /v1/sessions/{session}"))

    own, other = [(await call("POST /v1/sessions", {"ttl": "1h"}))["session"] for _ in range(2)]
    held = await call("POST /v1/locks/l/acquire", {"session": own})
    waiter = {"session": other, "mode": "shared", "wait": "10m"}
    async with waiting([("POST /v1/locks/l/acquire", {**waiter, "owner": str(it)}) for it in range(WATCHES)]):
        last = call("POST /v1/locks/l/acquire", {"session": own, "owner": "last", "wait": "1ms"})
        await table.row("AcquireLock, LeaveQueue: behind 5,000 waiters", quietly(last))
        await table.row("ReleaseLock: to them", call("POST /v1/locks/l/release", {"fencing_token": held["fencing_token"]}))
        await table.row("BreakLock: of them", call("DELETE /v1/locks/l"))
    async with waiting([("POST /v1/locks/l/acquire", {**waiter, "mode": "exclusive", "owner": str(it)}) for it in range(WATCHES)]):
        await table.row("CloseSession: 5,000 exclusive waiters", call(f"DELETE /v1/sessions/{other}"))

    async def expire() -> None:
        await register("dead", OBJECTS, ttl="3s")
        await until("/v1/apps/dead", "up", 0)
        await call("PUT /v1/cluster/evictions", {"scope": "all", "mode": "allow"})
        await until("/v1/apps/dead", "suspect", 0)
        await call("DELETE /v1/cluster/evictions?scope=all")

    await table.row("Suspect, Evict, self-preservation: 25,000 sessions", asyncio.wait_for(expire(), 60))


async def quietly(rejected: Awaitable[Any]) -> None:
    with suppress(OSError):
        await rejected


async def subscribers(table: Table) -> None:
    wide = "&".join(f"app=app-{it}" for it in range(1_000))
    watches = [(f"GET /v1/watch?{wide}&kind=instance&subscriber=w{it}&subscriber_app=c{it}", None) for it in range(120)]
    async with waiting(watches, LEADER):
        await table.row("`/peer/subscribers`: the graph of 120 watches of 1,000 apps", call("GET /v1/dependencies"))
    names = [f"App-{it}" for it in range(NAMES)]
    async with waiting([("POST /v1/subscribers/agent/watch", {"sequence": 1})], LEADER):
        change = call("PATCH /v1/subscribers/agent/watch", {"sequence": 2, "add": names, "remove": names})
        await table.row("The same: a change of 12,000 names, sent to another node", change)
    async with waiting([(f"GET /v1/watch?app=one&subscriber={it}", None) for it in range(WATCHES)], LEADER):
        await table.row("The same: a list of 5,000", call("GET /v1/apps/one/subscribers"))
        drains = (call("PUT /v1/apps/one/instances/a/health?wait=2s", {"status": "draining"}) for _ in range(300))
        await table.row("The same: 300 drains beside them", *drains)
        token = {"grants": [f"read {it}" for it in range(64)], "sha256": "0" * 64}
        await table.row("PutToken: beside them", call("PUT /v1/tokens/t", token))
        await table.row("DeleteToken", call("DELETE /v1/tokens/t"))


async def nodes(table: Table) -> None:
    await table.row("RaiseClusterVersion", call("POST /v1/cluster/upgrade"))
    await table.row("SetVoters", call("PUT /v1/cluster/voters", {"count": 3}))
    await register("many", OBJECTS, ttl="1h")
    await table.row("`/leader/change-node`, `/raft/transfer`, `/raft/vote`", call("POST /v1/cluster/nodes/3/lead"))
    await table.row("`/peer/drain`", call("POST /v1/cluster/nodes/3/drain"))


async def measure(roster: str, directory: str, stack: ExitStack) -> None:
    peers = [f"127.0.0.1:{PEER_PORT + node}" for node in range(4)]
    members = ",".join(f"{node + 1}={peer}" for node, peer in enumerate(peers[:3]))
    longest_ns = multiprocessing.Value("q")

    def start(node: int, *options: str) -> int:
        own = [f"--node-id={node + 1}", f"--data-dir={directory}/{node}", f"--listen=127.0.0.1:{API_PORT + node}"]
        command = [roster, "serve", *own, f"--peer-listen={peers[node]}", "--snapshot-every=1000", *options]
        process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        return process.pid

    async def until_ready(node: int) -> None:
        while True:
            with suppress(OSError):
                return await call("GET /readyz", node=node)
            await asyncio.sleep(0.1)

    for node, pid in enumerate([start(node, f"--cluster={members}") for node in range(3)]):
        await asyncio.wait_for(until_ready(node), 30)
        process = multiprocessing.Process(target=probe, args=(pid, PEER_PORT + node, longest_ns))
        process.start()
        stack.callback(process.kill)
    table = Table(longest_ns)
    await table.row("Nothing: `/leader/check-in` and Raft's heartbeats", asyncio.sleep(1))
    for part in [instances, shard_sets, sessions, subscribers, nodes]:
        await part(table)

    async def join() -> None:
        start(3, f"--join={peers[0]}")
        await asyncio.wait_for(until_ready(3), 60)

    await table.row("`/peer/hello`, `/peer/add`, `/raft/snapshot`: a node joins", join())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binaries", nargs="+")
    binaries = parser.parse_args().binaries
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for roster in binaries:
        print(roster)
        with ExitStack() as stack:
            asyncio.run(measure(roster, stack.enter_context(tempfile.TemporaryDirectory()), stack))


if __name__ == "__main__":
    main()
