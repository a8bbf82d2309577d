"""Tests against a real cluster. The environment variable ROSTER_ENDPOINT has its addresses
("host:port,host:port").

All names are random, so the tests can run repeatedly on the same cluster."""

from __future__ import annotations

import os
import threading
import uuid
from typing import Any, Dict, Iterator, List, Set, Tuple

import pytest

from roster_client import (
    Call,
    Client,
    Conflict,
    Event,
    InvalidRequest,
    KeepAlive,
    LockHeld,
    LockLost,
    NotFound,
    PreconditionFailed,
    Registration,
    RingWatcher,
    ShardWorker,
    StaleFencingToken,
    path,
    session_number,
)

from .scripted_server import closed_endpoint, wait_until

ENDPOINT = os.environ.get("ROSTER_ENDPOINT", "")

pytestmark = pytest.mark.skipif(not ENDPOINT, reason="ROSTER_ENDPOINT is not set")


@pytest.fixture
def client() -> Iterator[Client]:
    # The first address is that of a node that is down.
    with Client(f"{closed_endpoint()},{ENDPOINT}", shuffle_endpoints=False) as client:
        yield client


@pytest.fixture
def app() -> str:
    return f"app/{uuid.uuid4().hex} %"


def instance_at(port: int, ttl: float = 30) -> Registration:
    return Registration(ip="10.0.0.1", port=port, metadata={"built": "now"}, payload=b"\0", ttl=ttl)


def test_an_instance_is_registered_renewed_read_and_deregistered(client: Client, app: str) -> None:
    registered = client.register(app, "a:1", instance_at(1))
    assert (registered.app, registered.id, registered.ttl) == (app, "a:1", 30.0)
    renewed = client.heartbeat(app, "a:1", incarnation=registered.incarnation)
    assert (renewed.ttl, renewed.heartbeat_interval) == (30.0, 10.0)
    assert client.instance(app, "a:1")["metadata"] == {"built": "now"}
    assert [instance["id"] for instance in client.instances(app)] == ["a:1"]
    assert client.instances(app, filter="port == 2") == []
    assert client.instances(app, heartbeats=True)[0]["last_heartbeat"].endswith("Z")
    client.deregister(app, "a:1", incarnation=registered.incarnation)
    with pytest.raises(NotFound) as raised:
        client.heartbeat(app, "a:1")
    assert raised.value.code == "unknown-instance"


def test_a_persistent_instance_is_listed_for_callers_while_healthy(
    client: Client, app: str
) -> None:
    starting = Registration(ip="10.0.0.1", port=1, persistent=True, health={"status": "starting"})
    client.register(app, "db", starting)
    assert client.instances(app, states=["up"]) == []
    client.set_health(app, "db", "healthy", "connected")
    [listed] = client.instances(app, states=["up"])
    assert (listed["persistent"], listed["health"]["detail"]) == (True, "connected")


def test_rejections_have_codes(client: Client, app: str) -> None:
    first = client.register(app, "a", instance_at(1))
    with pytest.raises(PreconditionFailed) as exists:
        client.register(app, "a", instance_at(1), if_absent=True)
    assert exists.value.code == "instance-exists"
    second = client.register(app, "a", instance_at(1), takeover=True)
    with pytest.raises(Conflict) as stale:
        client.heartbeat(app, "a", incarnation=first.incarnation)
    assert (stale.value.code, stale.value.incarnation) == ("stale-incarnation", second.incarnation)
    with pytest.raises(InvalidRequest):
        client.register(app, "a", Registration(ip="10.0.0.1", port=70_000))
    with pytest.raises(NotFound) as unknown:
        client.register(f"{app}-no", "a", instance_at(1), create_app=False)
    assert unknown.value.code == "unknown-app"


def test_instances_end_with_their_session(client: Client, app: str) -> None:
    session = client.open_session(ttl=20, name="worker").session
    client.register(app, "a", Registration(ip="10.0.0.1", port=1, session=session))
    assert client.session(session)["instances"][0]["id"] == "a"
    renewed = client.session_heartbeat(session)
    assert renewed.ttl == 20.0
    client.close_session(session)
    assert client.instances(app) == []
    with pytest.raises(NotFound) as raised:
        client.session_heartbeat(session)
    assert raised.value.code == "unknown-session"


def test_an_instance_with_heartbeats_outlives_its_ttl_and_returns_after_a_deregistration(
    client: Client, app: str
) -> None:
    keep = client.keep_alive(app, "a", instance_at(1, ttl=3))
    first = keep.registered.incarnation
    watch = client.watch(apps=[app], kinds=["instance"])
    seen: List[Event] = []
    threading.Timer(3.5, client.deregister, [app, "a"]).start()
    for event in watch:
        seen.append(event)
        if event.event == "put" and event.incarnation != first:
            break
    watch.close()
    # An expiry before the deregistration would show up as another delete event.
    assert [event.reason for event in seen if event.event == "delete"] == ["deregistered"]
    wait_until(lambda: keep.safe_incarnation() == seen[-1].incarnation, "the next incarnation")
    keep.leave()
    assert client.instances(app) == []


def test_a_watch_delivers_the_initial_state_and_then_each_change_once(
    client: Client, app: str
) -> None:
    first = client.register(app, "a", instance_at(1))
    watch = client.watch(apps=[app], kinds=["instance", "shard"])
    events = [next(watch) for _ in range(4)]
    assert [event.event for event in events] == [
        "initial-state-begin",
        "put",
        "put",
        "initial-state-end",
    ]
    assert {event.kind for event in events[1:3]} == {"instance", "shard"}
    second = client.register(app, "b", instance_at(2))
    client.deregister(app, "a")
    changed: List[Event] = []
    while len(changed) < 4:
        event = next(watch)
        if event.event in ("put", "delete"):
            changed.append(event)
    watch.close()
    assert [event.event for event in changed] == ["put", "put", "delete", "delete"]
    assert [event.more for event in changed] == [True, False, True, False]
    again = client.watch(apps=[app], kinds=["instance"], from_revision=first.revision)
    resumed = next(again)
    again.close()
    assert (resumed.id, resumed.revision) == ("b", second.revision)


def test_locally_computed_owners_match_those_of_the_nodes(client: Client, app: str) -> None:
    for number in range(5):
        weighted = Registration(ip="10.0.0.1", port=number + 1, weight=number % 3 + 1, ttl=60)
        client.register(app, f"w{number}", weighted)
    with pytest.raises(NotFound) as raised:
        client.ring(app)
    assert raised.value.code == "no-ring"
    client.put_ring(app, seed=7, replicas=2)
    view = client.ring(app)
    assert (view.group, view.seed, view.replicas, len(view.workers)) == (app, 7, 2, 5)
    keys = [f"key-{number}" for number in range(500)] + ["", "键/资源", " \n"]
    many = client.ring_owners_of(app, keys, replicas=3)
    assert many.epoch == view.epoch
    assert [list(owners) for owners in many.owners] == [view.owners(key, 3) for key in keys]
    for key in ("plain", "a b+c&d/%", b"\xff\x00\xfe", b""):
        response = client.ring_owners(app, key)
        assert [owner.id for owner in response.owners] == view.owners(key)
    client.delete_ring(app)
    with pytest.raises(NotFound):
        client.ring(app)


def test_a_watched_ring_changes_when_workers_join_and_leave(client: Client, app: str) -> None:
    for number in range(4):
        client.register(app, f"w{number}", instance_at(number + 1))
    client.put_ring(app)
    watcher = RingWatcher(client, app)
    before = watcher.wait_for(timeout=20)
    assert before is not None
    keys = [f"key-{number}" for number in range(300)]
    client.deregister(app, "w1")
    after = watcher.wait_for(before.epoch + 1, timeout=20)
    assert after is not None and after is watcher.view
    moved = [key for key in keys if before.owner(key) != after.owner(key)]
    assert moved == [key for key in keys if before.owns("w1", key)]
    client.register(app, "w1", instance_at(9))
    again = watcher.wait_for(after.epoch + 1, timeout=20)
    watcher.stop()
    assert again is not None
    assert [again.owner(key) for key in keys] == [before.owner(key) for key in keys]


class Work:
    """Records which worker processes which shard, and whether two ever process the same one."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holders: Dict[str, str] = {}
        self.doubled: Set[Tuple[str, str, str]] = set()

    def start(self, worker: str, shard: str) -> None:
        with self._lock:
            if shard in self._holders:
                self.doubled.add((shard, self._holders[shard], worker))
            self._holders[shard] = worker

    def stop(self, worker: str, shard: str) -> None:
        with self._lock:
            if self._holders.get(shard) == worker:
                del self._holders[shard]

    def loads(self) -> Dict[str, int]:
        with self._lock:
            workers = list(self._holders.values())
        return {worker: workers.count(worker) for worker in workers}


class Member:
    """A worker of a shard set."""

    def __init__(
        self,
        client: Client,
        work: Work,
        workers: str,
        name: str,
        id: str,
        ttl: float = 2,
        **options: Any,
    ) -> None:
        self.keep: KeepAlive = client.keep_alive(workers, id, instance_at(1, ttl=ttl))
        self.shards = ShardWorker(
            client,
            name,
            id,
            start=lambda shard, fencing_token: work.start(id, shard),
            stop=lambda shard: work.stop(id, shard),
            lease=self.keep,
            **options,
        )

    def leave(self) -> None:
        self.shards.stop()
        self.keep.leave()

    def crash(self) -> None:
        """Stops the worker's heartbeats, like a crash. The worker stops its own shards when
        its TTL runs out."""
        self.keep.stop()


def test_shards_are_distributed_and_never_processed_twice_at_a_time(
    client: Client, app: str
) -> None:
    workers, name, work = f"{app}-workers", f"set-{uuid.uuid4().hex}", Work()
    transports = [f"t{number}" for number in range(12)]
    for transport in transports:
        client.register(app, transport, instance_at(1, ttl=600))
    members = [Member(client, work, workers, name, "w1")]
    client.put_shard_set(name, workers=workers, apps=[app])
    wait_until(lambda: work.loads() == {"w1": 12}, "all shards on one worker")
    held = client.worker_view(name, "w1").shards
    assert all(shard.fencing_token > 0 and not shard.revoking for shard in held)
    members += [Member(client, work, workers, name, id) for id in ("w2", "w3")]
    wait_until(lambda: work.loads() == {"w1": 4, "w2": 4, "w3": 4}, "an even distribution")
    client.deregister(app, transports[0])
    wait_until(lambda: sum(work.loads().values()) == 11, "the end of a shard")
    members[0].leave()
    wait_until(lambda: sorted(work.loads().values()) == [5, 6], "the reassignment of its shards")
    members[1].crash()
    wait_until(lambda: work.loads() == {"w3": 11}, "the reassignment of its shards")
    assert not work.doubled
    [stale] = client.release_shards(name, "w3", [(held[0].shard, 1)])
    assert stale.code == "stale-fencing-token"
    assert client.shard_set(name)["workers"] == workers
    members[2].leave()
    client.delete_shard_set(name)
    with pytest.raises(NotFound) as raised:
        client.shard_set(name)
    assert raised.value.code == "unknown-shard-set"


def test_a_worker_leaves_its_shards_to_a_process_that_takes_over_its_id(
    client: Client, app: str
) -> None:
    workers, name = f"{app}-workers", f"set-{uuid.uuid4().hex}"
    for number in range(6):
        client.register(app, f"t{number}", instance_at(1, ttl=600))
    tokens: Dict[str, Set[Tuple[str, int]]] = {"old": set(), "new": set()}

    def work(process: str) -> Tuple[KeepAlive, ShardWorker]:
        # With this TTL, heartbeats are 20 minutes apart. So the old process must notice the
        # takeover from the watch of its shards, not from a rejected heartbeat.
        keep = client.keep_alive(workers, "w1", instance_at(1, ttl=3_600))
        shards = ShardWorker(
            client,
            name,
            "w1",
            start=lambda shard, fencing_token: tokens[process].add((shard, fencing_token)),
            stop=lambda shard: None,
            lease=keep,
        )
        return keep, shards

    old_keep, old = work("old")
    client.put_shard_set(name, workers=workers, apps=[app])
    wait_until(lambda: len(old.running) == 6, "all shards on the old process")
    new_keep, new = work("new")
    wait_until(lambda: len(new.running) == 6 and not old.running, "all shards on the new process")
    held = new.running
    old.stop()
    old_keep.leave()
    assert not tokens["old"] & tokens["new"], "both worked under one fencing token"
    assert client.instance(workers, "w1")["incarnation"] == new_keep.registered.incarnation
    assert {s.shard: s.fencing_token for s in client.worker_view(name, "w1").shards} == held
    new.stop()
    new_keep.leave()
    client.delete_shard_set(name)


def worker_errors(client: Client, name: str) -> List[str]:
    """Returns the failures that the workers of a shard set have reported."""
    workers = client.send(Call("GET", path("v1", "shard-sets", name, "workers"))).json()["workers"]
    return [worker["error"] for worker in workers if "error" in worker]


@pytest.mark.parametrize("handover", ["prepare", "overlap"])
def test_a_drain_waits_until_the_next_worker_has_loaded_the_shards(
    client: Client, app: str, handover: str
) -> None:
    name, work, loaded = f"set-{uuid.uuid4().hex}", Work(), threading.Event()
    old = Member(client, work, app, name, "old", ttl=30)
    client.put_shard_set(name, workers=app, shards=4, handover=handover)
    wait_until(lambda: len(old.shards.running) == 4, "all shards on one worker")
    new = Member(client, work, app, name, "new", ttl=30, prepare=lambda *_: loaded.wait())
    drain = old.keep.drain(0)
    assert not drain.complete
    assert [(it["set"], it["shards"]) for it in drain.workers] == [(name, 4)]
    wait_until(lambda: len(client.worker_view(name, "new").incoming) == 4, "the handovers")
    assert (len(old.shards.running), new.shards.running) == (4, {})
    loaded.set()
    assert old.keep.drain(20).complete
    assert old.shards.running == {}
    wait_until(lambda: len(new.shards.running) == 4, "all shards on the next worker")
    assert len(work.doubled) == (4 if handover == "overlap" else 0)
    old.leave()
    new.leave()
    client.delete_shard_set(name)


def test_a_prepare_that_hangs_fails_only_its_shard(client: Client, app: str) -> None:
    name, goes_on = f"set-{uuid.uuid4().hex}", threading.Event()
    discarded: List[str] = []

    def prepare(shard: str, fencing_token: int) -> None:
        if shard == "slow":
            goes_on.wait()

    member = Member(
        client, Work(), app, name, "w1", ttl=30, prepare=prepare, discard=discarded.append
    )
    client.put_shard_set(
        name, workers=app, shards=["quick", "slow"], handover="prepare", prepare_timeout=1
    )
    wait_until(lambda: worker_errors(client, name), "the failure")
    assert "not prepared within 1s" in worker_errors(client, name)[0]
    assert list(member.shards.running) == ["quick"]
    member.leave()
    goes_on.set()
    wait_until(lambda: discarded == ["slow"], "the discard")
    client.delete_shard_set(name)


def test_a_shard_that_has_failed_goes_to_another_worker(client: Client, app: str) -> None:
    name, work = f"set-{uuid.uuid4().hex}", Work()
    first = Member(client, work, app, name, "w1", ttl=30)
    client.put_shard_set(name, workers=app, shards=["a"])
    wait_until(lambda: first.shards.running, "the shard")
    second = Member(client, work, app, name, "w2", ttl=30)
    first.shards.fail("a", "the disk is full")
    wait_until(lambda: second.shards.running, "the shard on the other worker")
    assert worker_errors(client, name) == ["shard a: the disk is full"]
    assert not work.doubled
    first.leave()
    second.leave()
    client.delete_shard_set(name)


def test_only_the_holder_of_a_shard_may_report_its_cost(client: Client, app: str) -> None:
    name = f"set-{uuid.uuid4().hex}"
    member = Member(client, Work(), app, name, "w1", ttl=30)
    client.put_shard_set(name, workers=app, shards=["a"], cost="reported")
    wait_until(lambda: member.shards.running, "the shard")
    client.report_costs(name, "w1", {"a": 40})
    client.register(app, "w2", instance_at(2))
    with pytest.raises(Conflict) as raised:
        client.report_costs(name, "w2", {"a": 40})
    assert raised.value.code == "not-holder"
    member.leave()
    client.delete_shard_set(name)


def test_a_shard_set_has_the_settings_that_were_given(client: Client, app: str) -> None:
    name = f"set-{uuid.uuid4().hex}"
    client.register(app, "w1", instance_at(1))
    client.put_shard_set(
        name,
        workers=app,
        shards=["a", "b"],
        cost="weight",
        weights={"a": 2.5},
        max_per_worker=3,
        zone_affinity=False,
        release_timeout=45,
        rebalance_delay=20,
    )
    stored = client.shard_set(name)
    assert (stored["cost"], stored["weights"], stored["max_per_worker"]) == ("weight", {"a": 2.5}, 3)
    assert (stored["release_timeout"], stored["rebalance_delay"]) == ("45s", "20s")
    client.delete_shard_set(name)


def test_a_follower_sees_each_leader_of_an_election(client: Client, app: str) -> None:
    leaders = client.watch_leader(app)
    assert next(leaders) is None
    session = client.open_session(ttl=20).session
    for value in ("a:1", "a:2"):
        client.campaign(app, session, value=value)
        assert next(leaders) == value
    client.close_session(session)
    assert next(leaders) is None
    leaders.close()
    assert list(leaders) == []


def test_a_lock_and_a_leadership_keep_their_own_sessions(client: Client, app: str) -> None:
    with client.lock(app, ttl=1) as lock:
        with pytest.raises(LockHeld):
            client.lock(app, wait=0)
        # Wait for longer than the TTL.
        assert not lock.wait_lost(2) and lock.is_safe()
        client.break_lock(app)
        assert lock.wait_lost(30)
        with pytest.raises(LockLost):
            lock.release()
    with client.lead(app, value="a:1") as leadership:
        assert client.get_election(app).value == "a:1"
    assert not client.check_election(app, leadership.fencing_token)


def test_each_holder_of_a_lock_has_a_larger_fencing_token(client: Client, app: str) -> None:
    one, two = (client.open_session(ttl=20).session for _ in range(2))
    first = client.acquire_lock(app, one, owner="a")
    assert client.acquire_lock(app, one, owner="a").fencing_token == first.fencing_token
    with pytest.raises(LockHeld):
        client.acquire_lock(app, two)
    assert client.check_lock(app, first.fencing_token)
    tokens: List[int] = []
    waiter = threading.Thread(target=lambda: tokens.append(_token_of(client, app, two)))
    waiter.start()
    wait_until(lambda: client.get_lock(app).waiting == 1, "a waiter")
    client.release_lock(app, first.fencing_token, session=one, owner="a")
    waiter.join()
    assert tokens[0] > first.fencing_token
    assert not client.check_lock(app, first.fencing_token)
    with pytest.raises(StaleFencingToken):
        client.release_lock(app, first.fencing_token)
    assert client.get_lock(app).holders[0].session == session_number(two)
    assert app in [lock.name for lock in client.list_locks()]
    client.break_lock(app, fencing_token=tokens[0])
    with pytest.raises(NotFound) as unknown:
        client.get_lock(app)
    assert unknown.value.code == "unknown-lock"
    assert client.acquire_lock(app, one, shared=True).mode == "shared"
    assert client.acquire_lock(app, two, shared=True).mode == "shared"
    client.leave_lock_queue(app, one)
    client.close_session(two)
    assert client.acquire_lock(app, one).mode == "exclusive"


def _token_of(client: Client, name: str, session: str) -> int:
    return client.acquire_lock(name, session, wait=20).fencing_token


def test_the_next_candidate_leads_after_a_resignation(client: Client, app: str) -> None:
    one, two = (client.open_session(ttl=20).session for _ in range(2))
    first = client.campaign(app, one, value="10.0.0.1:80")
    assert first.leader
    assert not client.campaign(app, two, value="10.0.0.2:80").leader
    view = client.get_election(app)
    assert (view.leader, view.value, view.fencing_token) == (
        session_number(one),
        "10.0.0.1:80",
        first.fencing_token,
    )
    assert [candidate.session for candidate in view.candidates] == [session_number(two)]
    client.resign(app, fencing_token=first.fencing_token)
    second = client.campaign(app, two, value="10.0.0.3:80")
    assert second.leader and client.get_election(app).value == "10.0.0.3:80"
    assert second.fencing_token is not None and client.check_election(app, second.fencing_token)
    assert app in [election.name for election in client.list_elections()]
    client.resign(app, session=two)
    with pytest.raises(NotFound):
        client.get_election(app)
