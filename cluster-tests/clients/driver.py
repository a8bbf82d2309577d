"""Lets the conformance suite drive the Python client. Each language has such a driver.

A driver takes its settings from ROSTER_ENDPOINT, ROSTER_CA_FILE, ROSTER_TOKEN_FILE and ROSTER_ZONE, and belongs to the
app `driver`. It reads commands, one per line, and replies to each with one line: as below, `ok`, or `error CODE MESSAGE`.
Each TTL is 5 s. It keeps the order of its endpoints, so that a test can choose its node, unless SHUFFLE_ENDPOINTS is set.

    register APP ID PORT        starts a registration with heartbeats
    register-if-absent APP ID PORT
    registration                `safe`, `unsafe` or `replaced`
    drain SECONDS               whether it is complete, and how many subscribers lag behind: `false 1`
    leave
    subscribe APP               starts a cache of instances
    instances                   their ids
    stale                       whether no node has confirmed the cache for a lease
    rejected                    whether the cluster rejects the cache
    choose                      starts a call, and replies with the id of its instance
    call-ended
    unsubscribe
    lock NAME SECONDS           the fencing token
    lead NAME VALUE             the fencing token
    held                        whether that lock or leadership is held
    release
    ring APP                    starts watching a ring
    owner KEY
    work SET APP ID JOURNAL     starts a worker, which appends `start|stop ID SHARD TOKEN` to the file JOURNAL. If ID
                                is `clumsy`, its first start and its first stop of each shard fail without any effect.
                                While the file JOURNAL.SHARD exists, a stop hangs after appending `hangs ID SHARD TOKEN`.
                                While the file JOURNAL.loading exists, preparing a shard hangs after appending
                                `loads ID SHARD TOKEN`. If ID is `broken`, preparing fails with "no space left". If ID
                                is `costly`, each shard costs 3
    stop-working
    admit KEY                   passes a request through that worker's guard, and ends it: `SHARD TOKEN` or `rejected`
    begin-request KEY           the same, but an admitted request goes on running
    request-is-awaited          whether the shard of that request is waiting for it, in order to stop
    end-request
    route SET                   starts a router
    locate KEY SECONDS          the key's owner, for which it waits that long: `SHARD TOKEN ID PORT`
    call KEY SECONDS RESULT...  calls the key's owner through the router, with that deadline, and replies with the owner's
                                id for each attempt: `a a b`. Nothing is sent. Each attempt has the next RESULT, and the
                                last one repeats: `ok`, `rejected`, `unreachable` (no connection could be made), `broken`
                                (any other error, with the message "broken"), or an absolute path. With a path, the
                                attempt creates that file, and succeeds when the file no longer exists

The CODE of an error is not checked for the commands of the guard and the router.

The commands of test_go.py and test_java.py are described in those drivers.
"""

import contextlib
import os
import sys
import time

from roster_client import Client, Ended, NotConnected, NotOwner, Registration, RingWatcher, RosterError, Router, ShardWorker

TTL = 5


class Driver:
    def __init__(self):
        settings = {"ca_file": os.environ.get("ROSTER_CA_FILE"), "token_file": os.environ.get("ROSTER_TOKEN_FILE")}
        settings["shuffle_endpoints"] = "SHUFFLE_ENDPOINTS" in os.environ
        self.client = Client(os.environ["ROSTER_ENDPOINT"], app="driver", zone=os.environ.get("ROSTER_ZONE", ""), **settings)
        self.choice = contextlib.ExitStack()
        self.request = contextlib.ExitStack()

    def register(self, app, instance, port, if_absent=False):
        self.keep_alive = self.client.keep_alive(app, instance, Registration("127.0.0.1", int(port), ttl=TTL), if_absent=if_absent)

    def register_if_absent(self, app, instance, port):
        self.register(app, instance, port, if_absent=True)

    def registration(self):
        return "replaced" if self.keep_alive.ended is Ended.REPLACED else "safe" if self.keep_alive.is_safe() else "unsafe"

    def drain(self, seconds):
        drain = self.keep_alive.drain(int(seconds))
        return f"{str(drain.complete).lower()} {len(drain.lagging)}"

    def leave(self):
        self.keep_alive.leave()

    def subscribe(self, app):
        self.cache = self.client.watch_instances(app)

    def instances(self):
        return " ".join(instance["id"] for instance in self.cache.instances)

    def stale(self):
        return self.cache.is_stale

    def rejected(self):
        return self.cache.error is not None

    def choose(self):
        self.choice.close()
        return self.choice.enter_context(self.cache.choose())["id"] if self.cache.instances else ""

    def call_ended(self):
        self.choice.close()

    def unsubscribe(self):
        self.cache.close()

    def lock(self, name, seconds):
        self.holding = self.client.lock(name, wait=int(seconds), ttl=TTL)
        return self.holding.fencing_token

    def lead(self, name, value):
        self.holding = self.client.lead(name, value=value, ttl=TTL)
        return self.holding.fencing_token

    def held(self):
        return self.holding.is_safe()

    def release(self):
        self.holding.release()

    def ring(self, app):
        self.ring_watcher = RingWatcher(self.client, app)
        self.ring_watcher.wait_for()

    def owner(self, key):
        return self.ring_watcher.view.owner(key) or ""

    def work(self, name, app, worker, path):
        journal, tokens = os.open(path, os.O_WRONLY | os.O_APPEND), {}

        tried = set()

        def stumble(*call):
            if worker == "clumsy" and call not in tried:
                tried.add(call)
                raise SystemExit("a callback fails")

        def prepare(shard, token):
            if os.path.exists(f"{path}.loading"):
                os.write(journal, f"loads {worker} {shard} {token}\n".encode())
            while os.path.exists(f"{path}.loading"):
                time.sleep(0.02)
            if worker == "broken":
                raise OSError("no space left")

        def start(shard, token):
            stumble("start", shard)
            if worker == "costly":
                self.worker.set_cost(shard, 3)
            tokens[shard] = token
            os.write(journal, f"start {worker} {shard} {token}\n".encode())

        def stop(shard):
            stumble("stop", shard)
            if os.path.exists(f"{path}.{shard}"):
                os.write(journal, f"hangs {worker} {shard} {tokens[shard]}\n".encode())
            while os.path.exists(f"{path}.{shard}"):
                time.sleep(0.02)
            os.write(journal, f"stop {worker} {shard} {tokens.pop(shard)}\n".encode())

        self.register(app, worker, 0)
        self.worker = ShardWorker(self.client, name, worker, prepare=prepare, start=start, stop=stop, lease=self.keep_alive)

    def stop_working(self):
        self.worker.stop()
        self.leave()

    def admit(self, key):
        try:
            with self.worker.admit(key) as admission:
                return f"{admission.shard} {admission.fencing_token}"
        except NotOwner:
            return "rejected"

    def begin_request(self, key):
        try:
            self.admission = self.request.enter_context(self.worker.admit(key))
        except NotOwner:
            return "rejected"
        return f"{self.admission.shard} {self.admission.fencing_token}"

    def request_is_awaited(self):
        return self.admission.stopping.is_set()

    def end_request(self):
        self.request.close()

    def route(self, name):
        self.router = Router(self.client, name)

    def locate(self, key, seconds):
        route = self.router.locate(key, int(seconds))
        return f"{route.shard} {route.fencing_token} {route.worker} {route.port}"

    def call(self, key, seconds, *results):
        owners = []

        def send(route):
            result = results[min(len(owners), len(results) - 1)]
            owners.append(route.worker)
            if result.startswith("/"):
                open(result, "w").close()
                while os.path.exists(result):
                    time.sleep(0.02)
            elif result != "ok":
                raise {"rejected": NotOwner(), "unreachable": NotConnected(), "broken": RosterError("broken")}[result]

        self.router.call(key, send, int(seconds))
        return " ".join(owners)


if __name__ == "__main__":
    driver = Driver()
    for line in sys.stdin:
        command, *arguments = line.rstrip("\n").split(" ")
        try:
            reply = getattr(driver, command.replace("-", "_"))(*arguments)
        except RosterError as error:
            reply = f"error {error.code} {error}"
        print("ok" if reply is None else str(reply).lower() if isinstance(reply, bool) else reply, flush=True)
