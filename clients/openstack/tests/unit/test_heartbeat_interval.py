"""Tests the time until the next heartbeat, which the driver's ``heartbeat()`` returns to tooz."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from roster_openstack.tooz_driver import RosterDriver

# The heartbeat interval that the cluster asks for, in seconds.
INTERVAL = 5.0


def test_the_interval_has_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    session: Any = SimpleNamespace(heartbeat_interval=INTERVAL)
    state: Any = SimpleNamespace(is_stopped=False, heartbeat=lambda: session)
    monkeypatch.setattr(RosterDriver, "_started_state", lambda self: state)
    monkeypatch.setattr(RosterDriver, "_state", state)
    driver = object.__new__(RosterDriver)
    # tooz waits only half of the time that `heartbeat()` returns.
    pauses = [driver.heartbeat() / 2 for _ in range(200)]
    assert INTERVAL * 0.9 <= min(pauses) < INTERVAL * 0.97
    assert INTERVAL * 1.03 < max(pauses) <= INTERVAL * 1.1
