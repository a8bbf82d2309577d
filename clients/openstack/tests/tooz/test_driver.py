"""Tests of the driver in addition to tooz's own suite, on a real cluster."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Dict, List

import pytest
import tooz
import urllib3
from tooz import coordination
from tooz.coordination import LeaderElected, MemberJoinedGroup, MemberLeftGroup

from roster_client import Call, Client, Compacted, Outcome, Unavailable, UnexpectedResponse
from roster_openstack import tooz_driver
from roster_openstack.groups import Groups
from roster_openstack.partition import RosterPartitioner
from roster_openstack.session import Session

from ..cluster import needs_cluster, wait_for
from .coordinators import Coordinators, Recorder, Requests, coordinators, fresh, requests

__all__ = ["coordinators", "requests"]

pytestmark = needs_cluster


def watch(driver: Any, group: bytes) -> Recorder:
    recorder = Recorder()
    driver.watch_join_group(group, recorder)
    driver.watch_leave_group(group, recorder)
    return recorder


@pytest.fixture
def node_timeouts(monkeypatch: pytest.MonkeyPatch) -> Dict[str, float]:
    """Records the timeout of the last request for each path, by the last segment of the path."""
    given: Dict[str, float] = {}
    send = urllib3.HTTPConnectionPool.urlopen

    def record(pool: Any, method: str, url: str, *arguments: Any, **named: Any) -> Any:
        given[url.partition("?")[0].rpartition("/")[2]] = named["timeout"].read_timeout
        return send(pool, method, url, *arguments, **named)

    monkeypatch.setattr(urllib3.HTTPConnectionPool, "urlopen", record)
    return given


def broken() -> Unavailable:
    return Unavailable("the connection broke", outcome=Outcome.UNKNOWN, retryable=True)


# Requests


@pytest.mark.parametrize("groups", [1, 20, 700])
def test_a_run_of_the_watchers_without_changes_sends_one_request_for_any_number_of_groups(
    coordinators: Coordinators, requests: Requests, groups: int
) -> None:
    driver = coordinators()
    names = [fresh("group-of-a-name-that-is-rather-long") for _ in range(groups)]
    for name in names:
        driver.create_group(name).get()
        watch(driver, name)
    driver.watch_elected_as_leader(names[0], Recorder())
    driver.run_watchers()
    # The first `run_watchers` made the coordinator a candidate in the election. The second one
    # consumes that change, so that the third finds none.
    driver.run_watchers()
    requests.clear()
    assert driver.run_watchers() == []
    assert [(method, target.partition("?")[0]) for method, target in requests] == [
        ("GET", "/v1/changes")
    ]
    # Later changes are still reported.
    other = coordinators()
    other.join_group(names[-1]).get()
    assert len(driver.run_watchers()) == 1


def test_no_request_is_sent_if_nothing_is_watched(
    coordinators: Coordinators, requests: Requests
) -> None:
    driver = coordinators()
    requests.clear()
    assert driver.run_watchers() == []
    assert requests == []


def test_a_free_lock_is_acquired_with_one_request(
    coordinators: Coordinators, requests: Requests
) -> None:
    lock = coordinators().get_lock(fresh("lock"))
    requests.clear()
    assert lock.acquire()
    assert [method for method, _ in requests] == ["POST"]


def test_a_single_join_does_not_cause_a_list(
    coordinators: Coordinators, requests: Requests
) -> None:
    driver, other, group = coordinators(), coordinators(), fresh("group")
    driver.create_group(group).get()
    recorder = watch(driver, group)
    other.join_group(group).get()
    requests.clear()
    driver.run_watchers()
    assert recorder.members(MemberJoinedGroup) == [other._member_id]
    assert not [target for _, target in requests if target.partition("?")[0].endswith("instances")]


# Watchers


def test_a_member_that_joins_and_leaves_between_two_runs_is_not_reported(
    coordinators: Coordinators,
) -> None:
    driver, other, group = coordinators(), coordinators(), fresh("group")
    driver.create_group(group).get()
    recorder = watch(driver, group)
    other.join_group(group).get()
    other.leave_group(group).get()
    assert driver.run_watchers() == []
    assert recorder.events == []


def test_watching_another_group_does_not_hide_earlier_changes(
    coordinators: Coordinators,
) -> None:
    driver, other = coordinators(), coordinators()
    first, second = fresh("group"), fresh("group")
    driver.create_group(first).get()
    driver.create_group(second).get()
    recorder = watch(driver, first)
    other.join_group(first).get()
    watch(driver, second)
    driver.watch_elected_as_leader(second, Recorder())
    driver.run_elect_coordinator()
    driver.run_watchers()
    assert recorder.members(MemberJoinedGroup) == [other._member_id]


def test_joins_are_reported_before_leaves(coordinators: Coordinators) -> None:
    driver, group = coordinators(), fresh("group")
    others = [coordinators() for _ in range(8)]
    driver.create_group(group).get()
    for other in others[:4]:
        other.join_group(group).get()
    recorder = watch(driver, group)
    for other in others[:4]:
        other.leave_group(group).get()
    for other in others[4:]:
        other.join_group(group).get()
    driver.run_watchers()
    kinds = [type(event) for event in recorder.events]
    assert kinds == [MemberJoinedGroup] * 4 + [MemberLeftGroup] * 4
    assert set(recorder.members(MemberLeftGroup)) == {other._member_id for other in others[:4]}


def test_events_are_redelivered_after_a_callback_raises(coordinators: Coordinators) -> None:
    driver, other, group = coordinators(), coordinators(), fresh("group")
    driver.create_group(group).get()
    recorder = Recorder()
    failing_callback = [True]

    def callback(event: Any) -> Any:
        if failing_callback[0]:
            raise LookupError("not now")
        return recorder(event)

    driver.watch_join_group(group, callback)
    other.join_group(group).get()
    for _ in range(2):
        with pytest.raises(LookupError):
            driver.run_watchers()
    driver.watch_elected_as_leader(group, callback)
    for _ in range(2):
        with pytest.raises(LookupError):
            driver.run_elect_coordinator()
    failing_callback[0] = False
    assert len(driver.run_watchers()) == 2
    assert recorder.members(MemberJoinedGroup) == [other._member_id]
    assert recorder.members(LeaderElected) == [driver._member_id]
    assert driver.run_watchers() == []


def test_groups_are_listed_again_after_a_compaction(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, other, group = coordinators(), coordinators(), fresh("group")
    driver.create_group(group).get()
    recorder = watch(driver, group)
    driver.watch_elected_as_leader(group, recorder)
    driver.run_watchers()
    other.join_group(group).get()
    coordinators.client.step_down(driver.ids.group(group))
    send = Client.send

    def compacted(client: Client, call: Call) -> Any:
        if call.path == "/v1/changes":
            raise Compacted("too old", code="compacted", revision=1, restart_from=1)
        return send(client, call)

    with monkeypatch.context() as patched:
        patched.setattr(Client, "send", compacted)
        driver.run_watchers()
    assert recorder.members(MemberJoinedGroup) == [other._member_id]
    assert len(recorder.members(LeaderElected)) == 2
    other.leave_group(group).get()
    driver.run_watchers()
    assert recorder.members(MemberLeftGroup) == [other._member_id]


def test_each_event_is_reported_once_if_several_threads_run_the_watchers(
    coordinators: Coordinators,
) -> None:
    driver, group = coordinators(), fresh("group")
    partitioner = driver.join_partitioned_group(group)
    recorder = watch(driver, group)
    over, errors = threading.Event(), []

    def run() -> None:
        try:
            while not over.is_set():
                driver.run_watchers()
                partitioner.belongs_to_self("anything")
        except Exception as error:
            errors.append(error)
            raise

    threads = [threading.Thread(target=run) for _ in range(6)]
    for thread in threads:
        thread.start()
    others = [coordinators() for _ in range(5)]
    try:
        for other in others:
            other.join_group(group).get()
        wait_for(lambda: len(recorder.events) >= 5 or errors, "five joins")
        for other in others:
            other.stop()
        wait_for(lambda: len(recorder.events) >= 10 or errors, "five departures")
    finally:
        over.set()
        for thread in threads:
            thread.join()
    assert not errors
    members = sorted(other._member_id for other in others)
    assert sorted(recorder.members(MemberJoinedGroup)) == members
    assert sorted(recorder.members(MemberLeftGroup)) == members


def test_the_timeout_of_a_run_includes_the_wait_for_other_runs(
    coordinators: Coordinators,
) -> None:
    driver, other, group = coordinators(), coordinators(), fresh("group")
    driver.create_group(group).get()
    called, over = threading.Event(), threading.Event()
    was_over_in_time: List[bool] = []

    def callback(_: Any) -> None:
        called.set()
        was_over_in_time.append(over.wait(10))

    driver.watch_join_group(group, callback)
    other.join_group(group).get()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(driver.run_watchers)
        assert called.wait(30)
        try:
            with pytest.raises(coordination.OperationTimedOut):
                driver.run_watchers(timeout=0.05)
        finally:
            over.set()
        running.result()
    assert was_over_in_time == [True]


def test_the_timeout_of_a_run_applies_to_elections(
    coordinators: Coordinators, node_timeouts: Dict[str, float]
) -> None:
    driver, group = coordinators(), fresh("group")
    driver.create_group(group).get()
    driver.watch_elected_as_leader(group, Recorder())
    driver.run_watchers(timeout=1)
    assert node_timeouts["campaign"] <= 1
    coordinators.client.step_down(driver.ids.group(group))
    driver.run_watchers(timeout=1)
    assert node_timeouts[group.decode()] <= 1


def test_a_callback_may_unwatch_another_group(coordinators: Coordinators) -> None:
    driver, other = coordinators(), coordinators()
    first, second = sorted([fresh("group"), fresh("group")])
    recorder = Recorder()

    def callback(_: Any) -> None:
        driver.unwatch_join_group(second, recorder)

    for group in (first, second):
        driver.create_group(group).get()
        other.join_group(group).get()
    driver.watch_leave_group(first, callback)
    driver.watch_join_group(second, recorder)
    for group in (first, second):
        other.leave_group(group).get()
    driver.run_watchers()
    assert recorder.events == [] and set(driver._group_members) == {first}


@pytest.mark.parametrize("deleted", [False, True])
def test_the_watchers_continue_after_a_restart(coordinators: Coordinators, deleted: bool) -> None:
    driver, before, later = coordinators(), coordinators(), coordinators()
    group = fresh("group")
    before.join_group_create(group)
    recorder = watch(driver, group)
    driver.stop()
    before.leave_group(group).get()
    if deleted:
        before.delete_group(group).get()
    driver.start()
    driver.run_watchers()
    assert recorder.members(MemberLeftGroup) == [before._member_id]
    later.join_group_create(group)
    driver.run_watchers()
    assert recorder.members(MemberJoinedGroup) == [later._member_id]


# Partitioners


def test_a_member_that_joins_during_the_creation_of_a_partitioner_is_in_its_ring(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, other, group = coordinators(), coordinators(), fresh("group")
    watch = driver.watch_join_group

    def joined_just_before(group_id: Any, callback: Any) -> None:
        other.join_group(group, {"weight": 2}).get()
        watch(group_id, callback)

    monkeypatch.setattr(driver, "watch_join_group", joined_just_before)
    partitioner = driver.join_partitioned_group(group)
    driver.run_watchers()
    assert partitioner.ring.nodes == {driver._member_id: 1, other._member_id: 2}
    other.stop()
    driver.run_watchers()
    assert set(partitioner.ring.nodes) == {driver._member_id}


def test_two_partitioners_of_a_group_have_the_same_members(
    coordinators: Coordinators,
) -> None:
    driver, other, group = coordinators(), coordinators(), fresh("group")
    first = driver.join_partitioned_group(group)
    other.join_group(group).get()
    driver.get_members(group).get()
    second = RosterPartitioner(driver, group)
    driver.run_watchers()
    members = {driver._member_id, other._member_id}
    assert set(first.ring.nodes) == set(second.ring.nodes) == members
    other.stop()
    driver.run_watchers()
    assert set(first.ring.nodes) == set(second.ring.nodes) == {driver._member_id}
    driver.leave_partitioned_group(first)
    second.stop()
    assert not driver._group_members


def test_a_changed_weight_leaves_no_object_without_an_owner(coordinators: Coordinators) -> None:
    drivers, group = [coordinators(), coordinators()], fresh("group")
    partitioners = [driver.join_partitioned_group(group) for driver in drivers]
    drivers[0].update_capabilities(group, {"weight": 5}).get()
    drivers.append(coordinators())
    partitioners.append(drivers[2].join_partitioned_group(group, weight=2))
    for driver in drivers:
        driver.run_watchers()
    weights = dict(zip([driver._member_id for driver in drivers], (5, 1, 2)))
    assert [partitioner.ring.nodes for partitioner in partitioners] == [weights] * 3
    for number in range(1_000):
        owners = [partitioner.belongs_to_self(number) for partitioner in partitioners]
        assert owners.count(True) == 1, f"object {number} has {owners.count(True)} owners"
    # After a restart of its coordinator, a partitioner keeps the members' weights until it has read
    # them again.
    drivers[1].stop()
    drivers[1].start()
    assert partitioners[1].ring.nodes == weights


@pytest.mark.parametrize("weight", [0, -1, 1.5, "2", True, None])
def test_a_weight_that_is_not_a_positive_integer_is_rejected(
    coordinators: Coordinators, weight: Any
) -> None:
    driver, group = coordinators(), fresh("group")
    with pytest.raises(ValueError, match="weight"):
        driver.join_partitioned_group(group, weight=weight)
    assert group not in driver.get_groups().get()
    partitioner = driver.join_partitioned_group(group, weight=2)
    with pytest.raises(ValueError, match="weight"):
        driver.update_capabilities(group, {"weight": weight})
    # Another application may join with such an invalid weight. The partitioner then uses weight 1.
    other = coordinators()
    other.join_group(group, {"weight": weight}).get()
    driver.run_watchers()
    assert partitioner.ring.nodes == {driver._member_id: 2, other._member_id: 1}


# Loss of the session


def test_a_coordinator_joins_its_groups_again_after_a_loss_of_its_session(
    coordinators: Coordinators,
) -> None:
    driver, watcher = coordinators(), coordinators()
    groups = [fresh("group") for _ in range(3)]
    for number, group in enumerate(groups):
        driver.join_group_create(group, {"number": number})
    driver.update_capabilities(groups[0], {"number": 7}).get()
    driver.leave_group(groups[2]).get()
    coordinators.lose_session(driver)
    assert watcher.get_members(groups[0]).get() == set()
    assert driver.heartbeat() > 0
    result = [watcher.get_members_with_capabilities(group).get() for group in groups]
    member = driver._member_id
    assert result == [{member: {"number": 7}}, {member: {"number": 1}}, {}]


def test_losing_its_own_session_is_not_reported_as_a_departure(
    coordinators: Coordinators,
) -> None:
    driver, group = coordinators(), fresh("group")
    partitioner = driver.join_partitioned_group(group)
    recorder = watch(driver, group)
    coordinators.lose_session(driver)
    driver.run_watchers()
    assert recorder.events == []
    assert partitioner.belongs_to_self("anything")
    assert driver.get_members(group).get() == {driver._member_id}


def test_a_member_that_was_removed_by_another_process_does_not_join_again(
    coordinators: Coordinators,
) -> None:
    driver, group = coordinators(), fresh("group")
    driver.join_group_create(group)
    recorder = watch(driver, group)
    coordinators(driver._member_id).leave_group(group).get()
    driver.run_watchers()
    assert recorder.members(MemberLeftGroup) == [driver._member_id]
    coordinators.lose_session(driver)
    driver.heartbeat()
    assert driver.get_members(group).get() == set()


def test_capabilities_can_be_updated_after_a_loss_of_the_session(
    coordinators: Coordinators,
) -> None:
    driver, group = coordinators(), fresh("group")
    driver.join_group_create(group, {"version": 1})
    coordinators.lose_session(driver)
    driver.update_capabilities(group, {"version": 2}).get()
    result = driver.get_member_capabilities(group, driver._member_id).get()
    assert result == {"version": 2}


def test_joining_after_a_loss_of_the_session_uses_the_new_capabilities(
    coordinators: Coordinators,
) -> None:
    driver, group = coordinators(), fresh("group")
    driver.join_group_create(group, {"version": 1})
    coordinators.lose_session(driver)
    driver.join_group(group, {"version": 2}).get()
    coordinators.lose_session(driver)
    driver.heartbeat()
    result = driver.get_member_capabilities(group, driver._member_id).get()
    assert result == {"version": 2}
    with pytest.raises(coordination.MemberAlreadyExist):
        driver.join_group(group).get()


def test_a_group_can_be_left_after_a_loss_of_the_session(coordinators: Coordinators) -> None:
    driver, other = coordinators(), coordinators()
    left, deleted, kept = (fresh("group") for _ in range(3))
    for group in (left, deleted, kept):
        driver.join_group_create(group)
    coordinators.lose_session(driver)
    other.delete_group(deleted).get()
    driver.leave_group(left).get()
    assert driver.get_members(left).get() == set()
    assert driver.get_members(kept).get() == {driver._member_id}
    coordinators.lose_session(driver)
    driver.leave_group(deleted).get()
    for group in (left, deleted):
        with pytest.raises((coordination.MemberNotJoined, coordination.GroupNotCreated)):
            driver.leave_group(group).get()


def test_a_coordinator_leaves_another_one_alone_that_has_taken_over_its_member_id(
    coordinators: Coordinators,
) -> None:
    old = coordinators()
    left, updated, shared = (fresh("group") for _ in range(3))
    partitioner = old.join_partitioned_group(shared)
    for group in (left, updated):
        old.join_group_create(group, {"of": "old"})
    assert partitioner.belongs_to_self("anything")
    coordinators.lose_session(old)
    new = coordinators(old._member_id)
    for group in (left, updated):
        new.join_group(group, {"of": "new"}).get()
    successor = new.join_partitioned_group(shared)
    # The old coordinator does not know yet that its session has ended.
    old.leave_group(left).get()
    with pytest.raises(coordination.MemberNotJoined):
        old.update_capabilities(updated, {"of": "old"}).get()
    for group in (left, updated):
        assert new.get_member_capabilities(group, new._member_id).get() == {"of": "new"}
    old.heartbeat()
    assert successor.belongs_to_self("anything") and not partitioner.belongs_to_self("anything")
    old.stop()
    assert new.get_members(shared).get() == {new._member_id}


def test_a_deleted_group_is_created_again_if_it_was_joined_by_a_call_that_creates_it(
    coordinators: Coordinators,
) -> None:
    driver, other = coordinators(), coordinators()
    created, partitioned, joined = groups = [fresh("group") for _ in range(3)]
    other.create_group(joined).get()
    driver.join_group(joined).get()
    driver.join_group_create(created, {"number": 1})
    driver.join_partitioned_group(partitioned, weight=3)
    coordinators.lose_session(driver)
    for group in groups:
        other.delete_group(group).get()
    driver.heartbeat()
    member = driver._member_id
    result = [other.get_member_capabilities(g, member).get() for g in (created, partitioned)]
    assert result == [{"number": 1}, {"weight": 3}]
    with pytest.raises(coordination.GroupNotCreated):
        other.get_members(joined).get()
    driver.heartbeat()


def test_a_group_that_cannot_be_joined_again_does_not_affect_others(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, other = coordinators(), coordinators()
    failing, fine = sorted([fresh("group"), fresh("group")])
    for group in (failing, fine):
        driver.join_group_create(group)
    coordinators.lose_session(driver)
    join = Groups.join

    def rejected(groups: Groups, group: bytes, *arguments: Any) -> int:
        if group == failing:
            raise UnexpectedResponse("no")
        return join(groups, group, *arguments)

    with monkeypatch.context() as patched:
        patched.setattr(Groups, "join", rejected)
        with pytest.raises(tooz.ToozError):
            driver.heartbeat()
        assert other.get_members(fine).get() == {driver._member_id}
        # Although rejoining a group fails, `heartbeat` still releases the locks whose acquisition
        # had an unknown outcome.
        lock, session = driver.get_lock(fresh("lock")), driver.session()
        driver.client.acquire_lock(lock._lock_name, session.id, owner="uncertain")
        driver.release_later(lock._lock_name, session, "uncertain")
        with pytest.raises(tooz.ToozError):
            driver.heartbeat()
        assert lock.acquire(blocking=False)
    assert other.get_members(failing).get() == set()
    driver.heartbeat()
    assert other.get_members(failing).get() == {driver._member_id}


def test_every_node_can_be_asked_for_a_heartbeat_before_the_session_expires(
    coordinators: Coordinators, node_timeouts: Dict[str, float]
) -> None:
    driver = coordinators(timeout=2)
    driver.heartbeat()
    assert len(driver._settings.endpoints) * node_timeouts["heartbeat"] <= 2


def test_a_coordinator_is_a_candidate_again_after_a_loss_of_its_session(
    coordinators: Coordinators,
) -> None:
    driver, group = coordinators(), fresh("group")
    driver.create_group(group).get()
    recorder = Recorder()
    driver.watch_elected_as_leader(group, recorder)
    driver.run_watchers()
    driver.run_watchers()
    assert len(recorder.events) == 1
    coordinators.lose_session(driver)
    assert driver.get_leader(group).get() is None
    driver.run_watchers()
    assert len(recorder.events) == 2
    assert driver.get_leader(group).get() == driver._member_id


# Elections


def test_candidates_lead_in_the_order_of_the_queue(coordinators: Coordinators) -> None:
    first, second, third = (coordinators() for _ in range(3))
    group, recorder = fresh("group"), Recorder()
    first.create_group(group).get()
    for driver in (first, second, third):
        driver.watch_elected_as_leader(group, recorder)
        driver.run_watchers()
    assert not second.stand_down_group_leader(group)
    second.unwatch_elected_as_leader(group, recorder)
    assert first.stand_down_group_leader(group)
    assert not first.stand_down_group_leader(group)
    assert third.get_leader(group).get() == third._member_id
    for driver in (third, first, third, first):
        driver.run_elect_coordinator()
    assert recorder.members(LeaderElected) == [first._member_id, third._member_id]
    third.stop()
    first.run_watchers()
    assert recorder.members(LeaderElected)[2:] == [first._member_id]


def test_a_leader_that_failed_to_stand_down_is_not_notified_again(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, group, recorder = coordinators(), fresh("group"), Recorder()
    driver.create_group(group).get()
    driver.watch_elected_as_leader(group, recorder)
    driver.run_watchers()
    with monkeypatch.context() as patched:
        patched.setattr(Client, "resign", fail)
        with pytest.raises(tooz.ToozError):
            driver.stand_down_group_leader(group)
    driver.run_watchers()
    driver.run_watchers()
    assert len(recorder.events) == 1
    assert driver.stand_down_group_leader(group)


def fail(*_: Any, **__: Any) -> None:
    raise broken()


def test_a_failed_unwatch_can_be_retried_and_ends_the_candidacy(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, driver, group, recorder = coordinators(), coordinators(), fresh("group"), Recorder()
    leader.create_group(group).get()
    for one in (leader, driver):
        one.watch_elected_as_leader(group, recorder)
        one.run_watchers()
    with monkeypatch.context() as patched:
        patched.setattr(Client, "resign", fail)
        with pytest.raises(tooz.ToozError):
            driver.unwatch_elected_as_leader(group, recorder)
    driver.unwatch_elected_as_leader(group, recorder)
    assert coordinators.client.get_election(driver.ids.group(group)).waiting == 0
    with pytest.raises(coordination.WatchCallbackNotFound):
        driver.unwatch_elected_as_leader(group, recorder)


def test_unwatching_an_election_in_a_callback_prevents_the_candidacy(
    coordinators: Coordinators,
) -> None:
    driver, recorder = coordinators(), Recorder()
    first, second = sorted([fresh("group"), fresh("group")])

    def callback(_: Any) -> None:
        driver.unwatch_elected_as_leader(second, recorder)

    for group in (first, second):
        driver.create_group(group).get()
    driver.watch_elected_as_leader(first, callback)
    driver.watch_elected_as_leader(second, recorder)
    driver.run_watchers()
    assert recorder.events == [] and driver.get_leader(second).get() is None


def test_watching_the_election_of_a_missing_group_fails(coordinators: Coordinators) -> None:
    driver, group = coordinators(), fresh("group")
    with pytest.raises(coordination.GroupNotCreated):
        driver.watch_elected_as_leader(group, Recorder())
    assert not driver._hooks_elected_leader


# Ids


@pytest.mark.parametrize("id", [b"\xff\x00/", b"a/b %", b".", b"b64:x", "größer".encode()])
def test_ids_may_be_any_bytes(coordinators: Coordinators, id: bytes) -> None:
    group = id + fresh("g") if id != b"." else id
    member = id
    driver = coordinators(member, namespace=fresh("ns").decode())
    driver.create_group(group).get()
    with pytest.raises(coordination.GroupAlreadyExist):
        driver.create_group(group).get()
    recorder = watch(driver, group)
    driver.watch_elected_as_leader(group, recorder)
    driver.join_group(group, {"data": b"\xff\x00"}).get()
    with pytest.raises(coordination.MemberAlreadyExist):
        driver.join_group(group).get()
    driver.run_watchers()
    assert driver.get_groups().get() == [group]
    assert driver.get_members(group).get() == {member} == set(recorder.members(MemberJoinedGroup))
    assert driver.get_leader(group).get() == member
    assert driver.get_member_capabilities(group, member).get() == {"data": b"\xff\x00"}
    with pytest.raises(coordination.GroupNotEmpty):
        driver.delete_group(group).get()
    with driver.get_lock(id):
        assert not driver.get_lock(id).acquire(blocking=False)
    driver.leave_group(group).get()
    with pytest.raises(coordination.MemberNotJoined):
        driver.leave_group(group).get()
    driver.delete_group(group).get()
    with pytest.raises(coordination.GroupNotCreated):
        driver.get_members(group).get()


def test_namespaces_separate_groups_and_locks(coordinators: Coordinators) -> None:
    one, two = (coordinators(namespace=f"{fresh('ns').decode()}/") for _ in range(2))
    group = fresh("group")
    one.create_group(group).get()
    two.create_group(group).get()
    assert one.get_groups().get() == two.get_groups().get() == [group]
    assert one.get_lock(group).acquire(blocking=False)
    assert two.get_lock(group).acquire(blocking=False)


def test_calls_fail_after_a_stop_and_work_after_a_restart(coordinators: Coordinators) -> None:
    driver, group = coordinators(), fresh("group")
    driver.join_group_create(group)
    lock = driver.get_lock(fresh("lock"))
    assert lock.acquire()
    driver.stop()
    driver.heartbeat()
    for call in (driver.run_watchers, driver.get_groups, lock.acquire):
        with pytest.raises(tooz.ToozError, match="not started"):
            call()
    assert not lock.acquired
    driver.start()
    assert driver.get_members(group).get() == set()
    assert lock.acquire(blocking=False)


def test_calls_submitted_before_a_stop_do_not_delay_it(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = coordinators()
    calls: List[int] = []
    first, stopping = threading.Event(), threading.Event()

    def list_groups(_: Groups) -> List[bytes]:
        calls.append(1)
        first.set()
        stopping.wait(30)
        return []

    monkeypatch.setattr(Groups, "list_groups", list_groups)
    results = [driver.get_groups() for _ in range(4)]
    assert first.wait(30)
    with ThreadPoolExecutor(1) as pool:
        stopped = pool.submit(driver.stop)
        wait_for(lambda: driver._state and driver._state.is_stopped, "the stop")
        stopping.set()
        stopped.result()
    assert results[0].get() == []
    for result in results[1:]:
        with pytest.raises(tooz.ToozError, match="not started"):
            result.get()
    assert len(calls) == 1


def test_a_stop_does_not_wait_for_a_hanging_heartbeat_and_a_restart_has_a_new_heartbeat_thread(
    coordinators: Coordinators, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = coordinators()
    hanging, over, ended = threading.Event(), threading.Event(), threading.Event()

    def renew(_: Session) -> None:
        hanging.set()
        over.wait(30)
        ended.set()

    with monkeypatch.context() as patched:
        patched.setattr(Session, "renew", renew)
        patched.setattr(tooz_driver, "CALL_SECONDS", 0.1)
        driver.heart.start()
        assert hanging.wait(30)
        driver.stop()
        assert not ended.is_set()
    driver.start(start_heart=True)
    over.set()
    wait_for(lambda: driver.heart.beats >= 1, "a heartbeat")
