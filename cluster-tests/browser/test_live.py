"""The dashboard updates live, and operators can change instances there."""

from __future__ import annotations

from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import Cluster, ApiError, to

# Largest number of Tab presses that may be needed to reach the first row's buttons.
TABS_MAX = 60


def press_tab_until(browser: Browser, name: str) -> None:
    passed = []
    while browser.focused() != name:
        assert len(passed) < TABS_MAX, f"{name} is not reached with Tab, only {passed}"
        browser.press(Keys.TAB)
        passed.append(browser.focused())


def test_new_instances_appear_and_expired_ones_disappear(cluster: Cluster, browser: Browser) -> None:
    cluster.register("pay", "pay-1")
    browser.open(cluster.base("1"), "apps", "pay")
    assert [row[0] for row in browser.rows("Instances of pay")] == ["pay-1"]
    cluster.register("pay", "pay-2", ttl="2s")
    browser.until("the new instance is shown", lambda: browser.row("Instances of pay", "pay-2"))
    browser.until("the instance without heartbeats is evicted", lambda: browser.row("Instances of pay", "pay-2") is None)
    assert [row[0] for row in browser.rows("Instances of pay")] == ["pay-1"]
    assert browser.stats()["up"] == "1"
    assert browser.was_never_reloaded()


def test_the_overview_shows_an_eviction_with_its_reason_and_the_app_first(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("2"))
    cluster.register("short", "short-1", ttl="1s")
    browser.until("the eviction is shown", lambda: any(
        row[1] == "left expired" and row[3] == "short/short-1" for row in browser.rows("Last events")))
    browser.until("its app is listed", lambda: browser.row("Apps with problems", "short"))
    assert browser.row("Apps with problems", "short")[1:3] == ["none up; 1 expired in the last 10 min", "0 of 0"]
    cluster.register("short", "short-1")
    browser.until("the instance is back", lambda: browser.row("Apps with problems", "short")[1] == "1 expired in the last 10 min, all back")
    assert browser.was_never_reloaded()


def test_new_apps_and_instances_are_listed_and_counted(cluster: Cluster, browser: Browser) -> None:
    cluster.register("apple", "apple-1")
    browser.open(cluster.base("3"), "apps")
    cluster.register("banana", "banana-1")
    cluster.register("apple", "apple-2")
    browser.until("the new app is shown", lambda: browser.row("Apps", "banana"))
    browser.until("the new instance is counted", lambda: (browser.row("Apps", "apple") or [])[1:2] == ["2"])
    assert browser.was_never_reloaded()


def test_an_instance_can_be_drained_by_keyboard_with_a_reason(cluster: Cluster, browser: Browser) -> None:
    # The dialog requests the ring of this app. There is none, so the browser logs a 404.
    browser.allow(r"/v1/apps/drained/ring/simulate .* status of 404")
    cluster.register("drained", "drained-1")
    browser.open(cluster.base("1"), "apps", "drained")
    press_tab_until(browser, "Actions for drained-1")
    browser.press(Keys.ENTER, Keys.ENTER)
    browser.until("the preview is complete", lambda: "no healthy instance would be left" in browser.text("dialog .preview"))
    assert browser.focused() == "field-reason"
    # The dialog requires a reason.
    browser.press(Keys.ENTER)
    assert browser.text("dialog h2") == "Drain this instance"
    browser.press("power work in rack 7", Keys.ENTER)
    browser.until("the page says draining", lambda: (browser.row("Instances of drained", "drained-1") or ["", ""])[1].startswith("drainingpower work in rack 7, since "))
    assert cluster.get(to("apps", "drained", "instances", "drained-1"), node="3")["state"] == "draining"
    override = cluster.get(to("apps", "drained", "instances", "drained-1", "override"))
    assert (override["state"], override["reason"]) == ("draining", "power work in rack 7")
    press_tab_until(browser, "Actions for drained-1")
    browser.press(Keys.ENTER, Keys.ENTER)
    browser.until("the dialog is open", lambda: browser.text("dialog h2"))
    press_tab_until(browser, "Resume")
    browser.press(Keys.ENTER)
    browser.until("the page says up", lambda: (browser.row("Instances of drained", "drained-1") or [])[1:2] == ["up"])
    assert cluster.get(to("apps", "drained", "instances", "drained-1"))["state"] == "up"


def test_selected_instances_are_drained_together(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/zoned/ring/simulate .* status of 404")
    for number in range(4):
        cluster.register("zoned", f"zoned-{number}", zone=f"z{number % 2}")
    browser.open(cluster.base("1"), "apps", "zoned")
    browser.find("main input[type=search]").send_keys("zone=z1")
    browser.until("the zone is listed", lambda: len(browser.rows("Instances of zoned")) == 2)
    browser.find("[aria-label='Select all']").click()
    browser.find("[aria-label='Drain 2 instances']").click()
    browser.press("zone z1 fails", Keys.TAB, "2h", Keys.ENTER)
    browser.until("both are draining", lambda: all("zone z1 fails, since " in row[1] and ", until " in row[1] for row in browser.rows("Instances of zoned")))
    states = [each["state"] for each in cluster.get(to("apps", "zoned", "instances"))["instances"]]
    assert states == ["up", "draining", "up", "draining"]


def test_a_dialog_names_the_overrides_that_it_replaces(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/mixed/ring/simulate .* status of 404")
    for number in range(2):
        cluster.register("mixed", f"mixed-{number}")
    cluster.call("PUT", to("apps", "mixed", "instances", "mixed-0", "override"), {"state": "draining", "reason": "corrupt data"})
    browser.open(cluster.base("1"), "apps", "mixed")
    browser.find("[aria-label='Select all']").click()
    browser.find("[aria-label='Drain 2 instances']").click()
    browser.until("the preview warns", lambda: "This replaces the override of 1 instance (corrupt data)." in browser.text("dialog .preview"))


def test_escape_cancels_a_removal_and_enter_confirms_it(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/removed/ring/simulate .* status of 404")
    cluster.register("removed", "removed-1")
    browser.open(cluster.base("2"), "apps", "removed")
    press_tab_until(browser, "Actions for removed-1")
    browser.press(Keys.ENTER, Keys.ARROW_UP, Keys.ENTER)
    browser.until("the dialog is open", lambda: "no healthy instance would be left" in browser.text("dialog .preview"))
    browser.press(Keys.ESCAPE)
    browser.until("the dialog is closed", lambda: not browser.text("dialog"))
    assert browser.focused() == "Actions for removed-1"
    assert cluster.get(to("apps", "removed", "instances", "removed-1"))["state"] == "up"
    browser.press(Keys.ENTER, Keys.ARROW_UP, Keys.ENTER)
    browser.until("the dialog is open again", lambda: "no healthy instance would be left" in browser.text("dialog .preview"))
    browser.press("sold", Keys.ENTER)
    browser.until("the instance is removed", lambda: not browser.rows("Instances of removed"))
    try:
        cluster.get(to("apps", "removed", "instances", "removed-1"))
        raise AssertionError("the instance is still registered")
    except ApiError as error:
        assert error.code == "unknown-instance"
    removal = cluster.get("/v1/events?app=removed&kind=instance&limit=1")["events"][0]
    assert (removal["event"], removal["reason"]) == ("delete", "operator")
    assert "sold" in removal["detail"]


def test_a_button_keeps_the_focus_while_the_data_around_it_changes(cluster: Cluster, browser: Browser) -> None:
    cluster.register("steady", "steady-1")
    browser.open(cluster.base("1"), "apps", "steady", "steady-1")
    browser.run("(window.focused = document.querySelector('[aria-label=\"Drain steady-1\"]')).focus()")
    age = browser.stats()["Last heartbeat"]
    browser.until("the age of the last heartbeat changes", lambda: browser.stats()["Last heartbeat"] != age)
    assert browser.run("return document.activeElement === window.focused")
