"""Locks, elections and sessions."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

import pytest
from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import ApiError, Cluster, to, wait_until


@pytest.fixture
def sessions(cluster: Cluster) -> tuple[str, str]:
    """Opens two sessions, and returns their ids."""
    first, second = (cluster.call("POST", "/v1/sessions", {"ttl": "1h", "name": name})["session"] for name in ("host-1", "host-2"))
    return first, second


@contextlib.contextmanager
def waiting(cluster: Cluster, lock: str, session: str) -> Iterator[None]:
    """Waits for a lock in the background until the end of the block."""

    def wait() -> None:
        with contextlib.suppress(ApiError):
            cluster.call("POST", to("locks", lock, "acquire"), {"session": session, "wait": "10m"})

    waiter = threading.Thread(target=wait, daemon=True)
    waiter.start()
    wait_until("the request waits", lambda: cluster.get(to("locks", lock))["waiting"] == 1)
    yield
    cluster.call("DELETE", to("sessions", session))
    waiter.join()


def press_in_dialog(browser: Browser, opener: str, title: str, *keys: str) -> str:
    """Opens a dialog and confirms it, both by keyboard. Returns the preview of the effects that the dialog showed."""
    browser.run("document.querySelector(arguments[0]).focus()", opener)
    browser.press(Keys.ENTER)
    browser.until("the dialog is open", lambda: browser.text("dialog h2") == title)
    browser.until("the effects are shown", lambda: browser.run("return !!document.querySelector('dialog .preview ul')"))
    preview = browser.text("dialog .preview")
    browser.press(*keys, Keys.ENTER)
    browser.until("the dialog is closed", lambda: not browser.text("dialog"))
    return preview


def test_an_operator_breaks_a_lock_and_the_waiter_gets_it(cluster: Cluster, browser: Browser, sessions: tuple[str, str]) -> None:
    holder, waiter = sessions
    held = cluster.call("POST", to("locks", "backup", "acquire"), {"session": holder, "owner": "nightly"})
    with waiting(cluster, "backup", waiter):
        browser.open(cluster.base("1"), "locks")
        expected = ["backup 1 waiter", "host-1", "nightly", "exclusive", str(held["fencing_token"])]
        browser.until("the holder is shown", lambda: [row[:5] for row in browser.rows("Locks")] == [expected])
        browser.open(cluster.base("2"), "locks", "backup")
        positions = [["holder", "host-1"], ["1 in the queue", "host-2"]]
        browser.until("the queue is shown", lambda: [row[:2] for row in browser.rows("Queue of backup")] == positions)
        preview = press_in_dialog(browser, "[aria-label='Break: backup']", "Break this lock", "it hangs")
        assert "host-1 loses the lock" in preview and "host-2 gets the lock" in preview
        browser.until("the waiter holds the lock", lambda: [row[:2] for row in browser.rows("Queue of backup")] == [["holder", "host-2"]])
        released = next(row for row in browser.rows("History of backup") if row[1] == "released operator")
        assert "removed by an operator: it hangs" in released


def test_an_operator_makes_a_leader_step_down(cluster: Cluster, browser: Browser, sessions: tuple[str, str]) -> None:
    for session, value in zip(sessions, ("10.0.0.1:80", "10.0.0.2:80")):
        cluster.call("POST", to("elections", "collector", "campaign"), {"session": session, "value": value})
    browser.open(cluster.base("1"), "elections")
    browser.until("the leader is shown", lambda: [row[:3] for row in browser.rows("Elections")] == [["collector 1 candidate", "host-1", "10.0.0.1:80"]])
    preview = press_in_dialog(browser, "[aria-label='Step down: collector']", "Make the leader step down", "it hangs")
    assert "host-2 becomes the leader" in preview
    browser.until("the candidate leads", lambda: [row[1:3] for row in browser.rows("Elections")] == [["host-2", "10.0.0.2:80"]])


def test_a_session_shows_and_ends_what_belongs_to_it(cluster: Cluster, browser: Browser, sessions: tuple[str, str]) -> None:
    session, _ = sessions
    browser.allow(r"/v1/sessions/.* status of 404")
    cluster.call("POST", to("locks", "report", "acquire"), {"session": session})
    cluster.register("pay", "pay-1", session=session, ttl=None)
    browser.open(cluster.base("1"), "sessions")
    assert ["host-1", "pay/pay-1", "report"] in [row[:3] for row in browser.rows("Sessions")]
    number = session.split(".")[0]
    browser.open(cluster.base("1"), "sessions", number)
    assert [row[:3] for row in browser.rows(f"Belongs to session {number}")] == [["instance", "pay/pay-1", "registered"], ["lock", "report", "holds"]]
    assert "ago" in browser.stats()["Last heartbeat"]
    preview = press_in_dialog(browser, "main button.danger", "Close this session", Keys.TAB)
    assert "1 instance" in preview and "1 lock" in preview
    browser.until("the page says that the session has ended", lambda: "This session has ended" in browser.text())
    assert "report" not in str(cluster.get("/v1/locks"))
