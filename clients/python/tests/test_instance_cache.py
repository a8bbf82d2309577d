"""The grace period that a cache gives instances after a gap in its watch."""

from __future__ import annotations

from typing import Any, Iterator, List
from unittest.mock import Mock

import pytest

from roster_client import instance_cache, subscription
from roster_client.watch import Event

# The first revision of a cluster that has replaced the original one.
NEW_CLUSTER = 100


def put(name: str, *, listed: bool = True, **fields: Any) -> Event:
    record = {"id": name, "state": "up", "incarnation": 1, "revision": 1, "ttl": "20s", **fields}
    record["registered_at"] = "2001-01-01T00:00:00.000Z"
    return Event("put", 1, "instance", id=name, value=record, listed=listed)


def delete(name: str, reason: str = "expired") -> Event:
    return Event("delete", 1, "instance", id=name, reason=reason)


class Cache:
    """A subscription whose watch and clock are controlled by the test."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *initial: Event) -> None:
        self.now = self.connected_at = 100.0
        self._initial = [*initial, Event("initial-state-end", 1)]
        monkeypatch.setattr(subscription, "threading", Mock())
        clock = Mock(monotonic=lambda: self.now, time=lambda: 2e9)
        monkeypatch.setattr(instance_cache, "time", clock)
        self.subscription = instance_cache._Subscription(Mock(watch=lambda **_: self), "pay")

    def __iter__(self) -> Iterator[Event]:
        return iter(self._initial)

    def outage(self, seconds: float) -> None:
        self.now = self.connected_at = self.now + seconds

    def after(self, *events: Event) -> List[str]:
        for event in events:
            self.subscription._take(event)
        return sorted(self.subscription.members)

    def after_idling(self, seconds: int) -> List[str]:
        self.now += seconds
        return self.after(Event("bookmark", 1))


def test_only_an_expiry_is_held_back_and_only_for_one_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    cache = Cache(monkeypatch, *map(put, ["back", "dead", "left", "sick"]))
    since = cache.subscription.members["back"][1].since
    cache.outage(30)
    deletions = [delete("left", "deregistered"), *map(delete, ["back", "dead", "sick"])]
    assert cache.after(*deletions) == ["back", "dead", "sick"]
    cache.after(put("back", listed=False, incarnation=9))
    cache.after(put("sick", listed=False, state="unhealthy"))
    assert cache.subscription.members["back"][1].since == since, "it does not warm up again"
    assert cache.after_idling(19) == ["back", "dead"]
    assert cache.after_idling(1) == ["back"]
    assert cache.after(delete("back")) == []


def test_another_gap_only_pauses_the_period_of_a_retained_instance(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cache = Cache(monkeypatch, put("back"), put("dead"))
    cache.outage(30)
    cache.after(delete("back", "revoked"), delete("dead"))
    cache.after_idling(15)
    cache.outage(30)
    cache.after(put("back", listed=False), delete("back"))
    assert cache.after_idling(4) == ["back", "dead"]
    assert cache.after_idling(1) == ["back"]


def test_a_short_gap_counts_only_for_a_short_ttl(monkeypatch: pytest.MonkeyPatch) -> None:
    cache = Cache(monkeypatch, *(put(ttl, ttl=ttl) for ttl in ["1s", "20s", "4s"]))
    cache.after_idling(1)
    assert cache.after(delete("1s")) == ["20s", "4s"], "the time between bookmarks is no gap"
    cache.outage(3)
    assert cache.after(delete("20s"), delete("4s")) == ["4s"]
    cache.outage(10)
    assert cache.after_idling(0) == ["4s"], "the period does not run out during another outage"
    assert cache.after(Event("delete", 1, "app", id="pay", reason="operator")) == []


def test_cached_records_outlast_those_of_a_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    persistent = put("persistent", ttl="0s")
    cache = Cache(monkeypatch, persistent, *map(put, ["drained", "lost", "old", "started"]))
    cache.outage(1)
    assert cache.after(
        put("drained", incarnation=NEW_CLUSTER, revision=NEW_CLUSTER, state="draining"),
        put("left", incarnation=NEW_CLUSTER, revision=NEW_CLUSTER),
        put("old", incarnation=NEW_CLUSTER, revision=NEW_CLUSTER),
        put("started", incarnation=NEW_CLUSTER, revision=NEW_CLUSTER, state="starting"),
        Event("initial-state-end", NEW_CLUSTER + 1, raw={"began_after": NEW_CLUSTER}),
    ) == ["lost", "old", "started"]
    assert cache.subscription.members["old"][0]["incarnation"] == 1
    assert cache.after_idling(20) == ["left", "old"]
    assert cache.subscription.members["old"][0]["incarnation"] == NEW_CLUSTER
