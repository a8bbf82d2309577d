"""Hosts: their pages, and what the overview says when one is lost, suspect or drained."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import LONG, Cluster, running_cluster

PROBLEMS = "Hosts with problems"

# Moves the clock of pages that are opened from now on forward by some minutes.
LATER = "{ const now = Date.now; Date.now = () => now() + %d * 60_000; }"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Gives each test its own cluster, because the overview shows all problems of a cluster."""
    with running_cluster() as started:
        yield started


def problems(browser: Browser) -> tuple[list[list[str]], list[list[str]]]:
    """Returns the problems of hosts and of apps, without their times."""
    return [row[:3] for row in browser.rows(PROBLEMS)], [row[:2] for row in browser.rows("Apps with problems")]


def test_a_killed_host_with_200_services_is_one_problem_until_it_is_back(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/hosts/web-1 .* status of 404")
    services = [{"name": f"app-{number:03}", "port": 8000 + number} for number in range(200)]
    agent = cluster.start_agent("web-1", services, "--ttl=3s")
    cluster.register("app-000", "elsewhere")
    cluster.register("app-001", "ill", health={"status": "unhealthy"})
    browser.open(cluster.base("1"))
    agent.kill()
    lost = [["web-1", "lost: 200 instances of 200 apps expired", "app-001, app-002, app-003 and 196 more"]]
    of_apps = [["app-001", "none up, 1 unhealthy"]]
    browser.until("the host is the problem", lambda: problems(browser) == (lost, of_apps))

    # Initially, the page loads only the events of the last ten minutes.
    for minutes, hosts in ((30, ["web-1"]), (25 * 60, [])):
        with browser.script_before_pages(LATER % minutes):
            browser.open(cluster.base("2" if hosts else "3"))
            assert [row[0] for row in browser.rows(PROBLEMS)] == hosts and problems(browser)[1] == of_apps
            assert not hosts or "198 instances of 198 apps" in browser.text()

    browser.open(cluster.base("1"), "hosts", "web-1")
    assert browser.row("Instances that left web-1", "app-199")[2].startswith("expired at")
    browser.open(cluster.base("1"))
    cluster.start_agent("web-1", services[:-1], f"--ttl={LONG}")
    of_apps = [["app-199", "none up; 1 expired in the last 10 min"], ["app-001", "1 unhealthy"]]
    browser.until("only what has not returned is a problem", lambda: problems(browser) == ([], of_apps))


def test_many_suspect_hosts_take_a_few_rows(cluster: Cluster, browser: Browser) -> None:
    cluster.call("PUT", "/v1/cluster/evictions", {"scope": "all", "mode": "suspend", "reason": "a test"})
    for number in range(8):
        cluster.add_host(f"db-{number}", [f"db-{number}-{each}" for each in "ab"], ttl="1s")
    cluster.register("alone", "alone-1", ttl="1s")
    browser.open(cluster.base("1"))
    suspect = [[f"db-{number}", "suspect: no heartbeats for 2 instances of 2 apps", f"db-{number}-a, db-{number}-b"] for number in range(5)]
    browser.until("the hosts are suspect", lambda: problems(browser) == (suspect, [["alone", "none up, 1 suspect"]]))
    browser.until("all are counted", lambda: "The worst 5 of 8 hosts with problems. They leave 16 apps" in browser.text())


def test_a_host_is_drained_and_resumed_on_its_page(cluster: Cluster, browser: Browser) -> None:
    cluster.add_host("web-2", ["pay", "cart"], address="10.0.1.2")
    cluster.register("cart", "elsewhere")
    browser.open(cluster.base("1"), "apps", "pay", "pay@web-2")
    assert browser.stats()["Host"] == "web-2"
    browser.find("main a[href^='#/sessions/']").click()
    browser.until("its session is shown", lambda: browser.stats().get("Name") == "agent")
    browser.find("main a[href='#/hosts/web-2']").click()
    browser.until("the host is shown", lambda: browser.row("Instances on web-2", "pay"))
    browser.find("[aria-label='Drain this host']").click()
    browser.until("the preview is complete", lambda: "App cart: 1 healthy instance would be left" in browser.text("dialog .preview"))
    assert "App pay: no healthy instance would be left; it needs 1. This is rejected" in browser.text("dialog .preview")
    browser.allow(r"/v1/hosts/web-2/drain .* status of 409")
    browser.press("new kernel", Keys.ENTER)
    browser.until("it is rejected", lambda: 'app "pay" needs 1' in browser.text("dialog .problem"))
    browser.find("#field-force").click()
    browser.find("dialog [type=submit]").click()
    browser.until("the drain is shown", lambda: "Drained by an operator: new kernel" in browser.text())
    assert [row[2] for row in browser.rows("Instances on web-2")] == ["draining"] * 2
    browser.open(cluster.base("1"))
    assert problems(browser) == ([["web-2", "drained with 2 instances of 2 apps", "pay"]], [])
    browser.open(cluster.base("1"), "hosts", "web-2")
    browser.find("[aria-label='Resume this host']").click()
    browser.find("dialog [type=submit]").click()
    browser.until("its instances are up", lambda: [row[2] for row in browser.rows("Instances on web-2")] == ["up"] * 2)


def test_a_name_that_two_machines_use_is_a_problem_and_comes_first(cluster: Cluster, browser: Browser) -> None:
    for host, address in (("a", "10.0.0.1"), ("duplicate", "10.0.0.2"), ("duplicate", "10.0.0.3")):
        cluster.add_host(host, [], address=address)
    browser.open(cluster.base("1"))
    assert problems(browser) == ([["duplicate", "several machines use this name", ""]], [])
    browser.open(cluster.base("1"), "hosts")
    assert [row[0] for row in browser.rows("Hosts")] == ["duplicate", "a"]
    browser.find("main input[type=search]").send_keys("10.0.0.1")
    assert [row[0] for row in browser.rows("Hosts")] == ["a"]


def test_each_failing_check_has_a_line(cluster: Cluster, browser: Browser) -> None:
    checks = [{"name": name, "command": ["false"]} for name in ("disk", "queue")]
    cluster.start_agent("web-3", [{"name": "pay", "check": checks}])
    for page in (("apps", "pay", "pay@web-3"), ("apps", "pay"), ("hosts", "web-3")):
        browser.open(cluster.base("1"), *page)
        names = "return [...document.querySelectorAll('.checks li')].map((it) => it.textContent.split(':')[0])"
        browser.until("the checks are shown", lambda: browser.run(names) == ["disk", "queue"])
