"""The local copy of a group, updated event by event."""

from __future__ import annotations

from typing import Any, List

import pytest
from roster_client import Event

from roster_openstack.servicegroup.local_copy import LocalCopy, host_of
from roster_openstack.timestamps import parse_timestamp


def put(revision: int, id: str, host: str = "", **more: Any) -> Event:
    metadata = {"host": host} if host else {}
    return Event("put", revision, "instance", id=id, value={"metadata": metadata}, **more)


def delete(revision: int, id: str, **more: Any) -> Event:
    return Event("delete", revision, "instance", id=id, **more)


def initial_state(revision: int, *listed: Event) -> List[Event]:
    return [Event("initial-state-begin", revision), *listed, Event("initial-state-end", revision)]


def copy_of(*events: Event) -> LocalCopy:
    copy = LocalCopy()
    for event in [*initial_state(1), *events]:
        copy.apply(event)
    return copy


def test_a_host_is_up_while_any_of_its_processes_is() -> None:
    copy = copy_of(put(2, "a/1", "a"), put(3, "a/2", "a"), put(4, "b/1", "b"))
    assert copy.hosts() == ["a", "b"]
    copy.apply(delete(5, "a/1"))
    assert copy.is_up("a")
    copy.apply(delete(6, "a/2"))
    assert copy.hosts() == ["b"]


def test_an_updated_instance_counts_once() -> None:
    copy = copy_of(put(2, "a/1", "a"), put(3, "a/1", "a"), delete(4, "a/1"))
    assert copy.hosts() == []


def test_the_deletion_of_an_unknown_instance_is_ignored() -> None:
    assert copy_of(delete(2, "a/1")).hosts() == []


def test_a_host_stays_up_during_a_takeover() -> None:
    copy = copy_of(put(2, "a/1", "a"))
    copy.apply(delete(3, "a/1", reason="replaced", more=True))
    assert copy.is_up("a") and copy.position == 2
    copy.apply(put(3, "a/1", "a"))
    assert copy.is_up("a") and copy.position == 3


def test_the_earlier_copy_is_used_until_a_new_initial_state_is_complete() -> None:
    copy = copy_of(put(2, "a/1", "a"), put(3, "b/1", "b"))
    first, listed, last = initial_state(9, put(7, "c/1", "c", listed=True))
    copy.apply(first)
    copy.apply(listed)
    assert copy.hosts() == ["a", "b"] and copy.position is None
    copy.apply(last)
    assert copy.hosts() == ["c"] and copy.position == 9


def test_an_incomplete_revision_is_dropped_with_its_stream() -> None:
    copy = copy_of(put(2, "a/1", "a"), delete(3, "a/1", more=True))
    for event in initial_state(4, put(2, "a/1", "a", listed=True)):
        copy.apply(event)
    copy.apply(put(5, "b/1", "b"))
    assert copy.hosts() == ["a", "b"]


@pytest.mark.parametrize(
    "id, value, host",
    [
        ("a/12", {"metadata": {"host": "a"}}, "a"),
        ("rack/a/12", {"metadata": {"host": "rack/a"}}, "rack/a"),
        ("rack/a/12/0a1b2c3d", {"metadata": {"host": "rack/a"}}, "rack/a"),
        # Registrations by other applications.
        ("rack/a/12", {"metadata": {}}, "rack/a"),
        ("rack/a/12", {"metadata": {"host": 7}}, "rack/a"),
        ("rack/a/12", None, "rack/a"),
        ("a", None, "a"),
    ],
)
def test_the_host_comes_from_the_metadata_or_else_from_the_id(
    id: str, value: Any, host: str
) -> None:
    assert host_of(id, value) == host


def test_the_age_counts_from_the_last_check() -> None:
    copy = copy_of(put(2, "a/1", "a"))
    # `age` is the time since `confirm` last declared the copy current. Watch events do not count.
    copy.apply(Event("bookmark", 9))
    assert copy.age(100.0) is None
    copy.confirm(100.0)
    assert (copy.age(100.0), copy.age(107.0), copy.age(99.0)) == (0.0, 7.0, 0.0)
    copy.confirm(105.0)
    copy.confirm(103.0)
    assert copy.age(107.0) == 2.0


def test_a_copy_that_lags_is_confirmed_when_it_reaches_the_revision() -> None:
    copy = copy_of(put(2, "a/1", "a"))
    copy.confirm(100.0)
    copy.confirm_at_revision(5, 110.0)
    copy.apply(put(4, "b/1", "b"))
    assert copy.age(112.0) == 12.0
    copy.apply(put(5, "c/1", "c", more=True))
    assert copy.age(112.0) == 12.0
    copy.apply(put(5, "d/1", "d"))
    assert copy.age(112.0) == 2.0


def test_a_copy_that_has_reached_the_revision_is_confirmed_immediately() -> None:
    copy = copy_of(put(7, "a/1", "a"))
    copy.confirm_at_revision(5, 110.0)
    assert copy.age(112.0) == 2.0


def test_a_bookmark_can_confirm_a_copy() -> None:
    copy = copy_of()
    copy.confirm_at_revision(5, 110.0)
    copy.apply(Event("bookmark", 6))
    assert copy.age(112.0) == 2.0


def test_timestamps_have_a_time_zone() -> None:
    parsed = parse_timestamp("2026-11-22T07:53:36.902Z")
    assert parsed is not None and parsed.isoformat() == "2026-11-22T07:53:36.902000+00:00"
    assert parse_timestamp(None) is None and parse_timestamp("yesterday") is None
