"""The schedule of heartbeats, for many clients at once."""

from __future__ import annotations

from typing import List

import pytest

from roster_client.heartbeat_schedule import (
    INTERVAL_SECONDS_MAX,
    INTERVAL_SECONDS_MIN,
    HeartbeatSchedule,
)

INTERVAL = 5.0
SAFE = 12.0
SOON = 0.002
CHANCES = [i / 1_000 + 0.000_4 for i in range(1_000)]


def pauses(schedule: HeartbeatSchedule, safe_for: float = SAFE) -> List[float]:
    return [schedule.pause(safe_for, chance) for chance in CHANCES]


def steady(interval: float = INTERVAL) -> HeartbeatSchedule:
    schedule = HeartbeatSchedule(interval)
    schedule.succeeded(interval, SOON)
    return schedule


def are_spread(pauses: List[float], span: float) -> bool:
    tenths = [0] * 10
    for pause in pauses:
        tenths[min(int(pause / span * 10), 9)] += 1
    return all(80 < count < 140 for count in tenths[1:])


def test_clients_that_start_together_are_spread_over_the_first_interval() -> None:
    assert are_spread(pauses(HeartbeatSchedule(INTERVAL)), INTERVAL)


def test_later_heartbeats_keep_the_interval_within_the_jitter() -> None:
    assert all(INTERVAL * 0.9 <= pause <= INTERVAL * 1.1 for pause in pauses(steady()))
    assert steady().pause(SAFE, 0.000_9) > steady().pause(SAFE, 0.000_1)


def test_a_heartbeat_comes_within_a_lease_that_is_nearly_used_up() -> None:
    assert max(pauses(HeartbeatSchedule(INTERVAL), 1) + pauses(steady(), 1)) < 1


def test_a_new_interval_applies_from_the_next_heartbeat() -> None:
    schedule = steady()
    schedule.succeeded(INTERVAL * 3, SOON)
    assert all(pause >= INTERVAL * 2.7 for pause in pauses(schedule, SAFE * 3))
    schedule.succeeded(INTERVAL, SOON)
    assert all(pause <= INTERVAL * 1.1 for pause in pauses(schedule))
    schedule.succeeded(0, SOON)
    assert all(pause >= INTERVAL_SECONDS_MIN for pause in pauses(schedule))


def test_retries_start_early_and_back_off_up_to_the_interval() -> None:
    schedule = steady()
    longest = []
    for _ in range(6):
        schedule.failed()
        longest.append(max(pauses(schedule, 0)))
    assert longest[0] <= INTERVAL / 10
    assert longest == sorted(longest)
    assert INTERVAL * 0.99 < longest[-1] <= INTERVAL
    assert are_spread(pauses(schedule, 0), INTERVAL)


@pytest.mark.parametrize("rejected", [True, False])
def test_clients_are_spread_again_after_an_outage(rejected: bool) -> None:
    schedule = steady()
    if rejected:
        schedule.failed()
    # When an outage ends, all clients get their responses at the same moment. Their next heartbeats
    # must still be spread over the interval.
    schedule.succeeded(INTERVAL, SOON if rejected else 2.0)
    assert are_spread(pauses(schedule), INTERVAL)


def test_retry_after_is_obeyed_with_jitter() -> None:
    schedule = steady()
    schedule.failed(2.0)
    assert min(pauses(schedule)) >= 2.0
    assert max(pauses(schedule)) - min(pauses(schedule)) > 0.4


def test_retry_after_cannot_delay_a_heartbeat_beyond_the_lease() -> None:
    schedule = steady()
    schedule.failed(1e9)
    assert max(pauses(schedule)) <= SAFE / 2


def test_after_a_long_outage_every_client_returns_within_half_a_ttl() -> None:
    ttl = INTERVAL * 3
    schedule = steady()
    for _ in range(20):
        schedule.failed(ttl * 2)
        assert max(pauses(schedule, 0)) <= ttl / 2
        assert max(pauses(schedule, 0)) - min(pauses(schedule, 0)) > ttl / 5


def test_extreme_intervals_from_a_proxy_are_bounded() -> None:
    schedule = steady(1e300)
    assert max(pauses(schedule)) <= INTERVAL_SECONDS_MAX * 2
    schedule.failed(1e300)
    assert max(pauses(schedule, 0)) <= 60 * 60
