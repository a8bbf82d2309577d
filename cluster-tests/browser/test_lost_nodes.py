"""The dashboard during failures of nodes."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from browser import Browser
from cluster import NODES, Cluster, running_cluster, to, wait_until

# JavaScript that returns the URLs of the page's requests that failed with 503 or 504. A read fails like this after it
# has waited about five seconds for a leader.
FAILED_REQUESTS = "return performance.getEntriesByType('resource').filter(each => [503, 504].includes(each.responseStatus)).map(each => each.name)"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Each test has its own cluster, because the elections of all tests together would raise an alarm."""
    with running_cluster() as started:
        yield started


def is_listed(browser: Browser, instance: str) -> bool:
    """Returns whether the events page lists an event of the instance. That page never polls, so new rows prove that its
    watch works."""
    return any(row[3] == f"pay/{instance}" for row in browser.rows("Events"))


def test_the_page_stays_live_when_the_leader_is_killed(cluster: Cluster, browser: Browser) -> None:
    cluster.register("pay", "before")
    leader = cluster.leader()
    page_node = next(node for node in NODES if node != leader)
    browser.open(cluster.base(page_node), "events")
    browser.until("the cluster is healthy", lambda: browser.text("#health a") == "Healthy")
    cluster.kill(leader)
    cluster.register("pay", "during")
    browser.until("the new registration is shown", lambda: is_listed(browser, "during"))
    browser.until("the lost node is reported", lambda: browser.text("#health a") == "Degraded")
    assert leader in browser.run("return document.querySelector('#health a').title")
    assert not browser.find("#banner").is_displayed()
    browser.run("location.hash = '#/cluster'")
    browser.until("the remedy for a lost disk is shown", lambda: "--replace-disk" in browser.text())
    assert f"node {leader} may have served one" in browser.text()
    cluster.start_node(leader)
    cluster.wait_until_ready(leader)
    browser.until("the cluster is healthy again", lambda: browser.text("#health a") == "Healthy")
    assert browser.was_never_reloaded()


def test_a_cluster_that_had_five_elections_in_five_minutes_is_degraded(cluster: Cluster, browser: Browser) -> None:
    for _ in range(5):
        leader = cluster.leader()
        cluster.call("POST", to("cluster", "nodes", next(node for node in NODES if node != leader), "lead"))
        wait_until("another node leads", lambda old=leader: cluster.leader() != old)
    browser.open(cluster.base("1"))
    browser.until("the elections are reported", lambda: "5 times within 5 minutes" in browser.run("return document.querySelector('#health a').title"))
    assert browser.text("#health a") == "Degraded"


def test_a_banner_is_shown_while_the_pages_node_is_down_and_the_page_catches_up(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"net::ERR_")
    cluster.register("pay", "existing")
    browser.open(cluster.base("1"), "events")
    cluster.kill("1")
    browser.until("the banner is shown", lambda: browser.find("#banner").is_displayed())
    assert "Connection lost" in browser.text("#banner")
    assert browser.text("#health a") == "Unreachable"
    browser.until("the other nodes are offered", lambda: browser.run(
        "return [...document.querySelectorAll('#banner a')].map(link => link.href)") == [
            f"{cluster.base(node)}/ui/#/events" for node in ("2", "3")])
    # The page still shows the data that it read before.
    assert is_listed(browser, "existing")
    cluster.register("pay", "missed")
    cluster.start_node("1")
    cluster.wait_until_ready("1")
    browser.until("the banner is hidden", lambda: not browser.find("#banner").is_displayed())
    browser.until("the missed registration is shown", lambda: is_listed(browser, "missed"))
    cluster.register("pay", "after")
    browser.until("the page is live again", lambda: is_listed(browser, "after"))
    assert browser.was_never_reloaded()


def test_without_a_quorum_no_page_names_a_leader_and_each_explains_the_consequences(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"status of 50[34]")
    cluster.register("pay", "old")
    cluster.call("PUT", to("apps", "pay", "ring"), {"seed": 1, "replicas": 1})
    leader = cluster.leader()
    others = [node for node in NODES if node != leader]
    # Open the dashboard on the leader: after losing its quorum, it may still call itself the leader for a while.
    browser.open(cluster.base(leader))
    browser.until("the cluster is healthy", lambda: browser.text("#health a") == "Healthy")
    for node in others:
        cluster.kill(node)
    browser.until("the page reports that there is no leader", lambda: browser.text("#health a") == "No leader")
    assert "health-bad" in browser.find("#health a").get_attribute("class")
    assert f"leader is node {leader}" not in browser.text("#health")
    assert browser.stats()["Leader"] == "none"
    assert "leader" not in browser.run("return [...document.querySelectorAll('.role')].map(role => role.textContent)")
    banner = browser.text("#banner")
    assert browser.find("#banner").is_displayed()
    assert "writes fail" in banner
    assert f"nodes {', '.join(others)} unreachable" in banner
    browser.until("the data is dated", lambda: re.search(r"is from [-\d ]*\d\d:\d\d:\d\d or earlier", browser.text("#banner")))
    browser.open(cluster.base(leader), "cluster")
    browser.until("the nodes are shown", lambda: len(browser.rows("Nodes")) == 3)
    assert [row[1] for row in browser.rows("Nodes") if row[0] in others] == ["unreachable", "unreachable"]
    assert "No alarms." not in browser.text()
    # Without a majority, nobody can add a node with a new disk.
    browser.until("the remedy for lost disks is shown", lambda: "roster backup BACKUPS --data-dir DATA" in browser.text())
    assert "--replace-disk" not in browser.text()
    # The node still serves the data that it has, and computes the shares of the ring from it.
    browser.open(cluster.base(leader), "ring", "pay")
    browser.until("the ring is shown", lambda: browser.rows("Workers of the ring of pay"))
    browser.open(cluster.base(leader), "apps", "pay")
    assert browser.row("Instances of pay", "old")
    for node in others:
        cluster.start_node(node)
    browser.until("the banner is hidden", lambda: not browser.find("#banner").is_displayed())
    cluster.register("pay", "new")
    browser.until("the page is live again", lambda: browser.row("Instances of pay", "new"))
    browser.until("the cluster is healthy again", lambda: browser.text("#health a") == "Healthy")
    assert browser.was_never_reloaded()


def test_a_page_that_is_opened_without_a_leader_shows_stale_data_immediately(cluster: Cluster, browser: Browser) -> None:
    cluster.register("pay", "existing")
    page_node, *others = NODES
    for node in others:
        cluster.kill(node)
    browser.open(cluster.base(page_node), "apps", "pay")
    assert browser.run(FAILED_REQUESTS) == []
    assert browser.row("Instances of pay", "existing")
    assert "No leader" in browser.text("#banner")
    for node in others:
        cluster.start_node(node)
    browser.until("the cluster is healthy again", lambda: browser.text("#health a") == "Healthy")
    browser.until("the banner is hidden", lambda: not browser.find("#banner").is_displayed())


def test_a_frozen_node_is_shown_as_not_responding_and_then_as_unreachable(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"))
    browser.until("the cluster is healthy", lambda: browser.text("#health a") == "Healthy")
    with cluster.frozen("1"):
        browser.until("the page reports that the node does not respond", lambda: browser.text("#health a") == "No response")
        assert browser.text(".big") == "No response"
        browser.until("the seconds are counted", lambda: re.fullmatch(r"for \d+ s", browser.text("#health .since")))
        assert not browser.find("#banner").is_displayed()
        browser.until("the node is reported as unreachable", lambda: browser.text("#health a") == "Unreachable")
        assert browser.find("#banner").is_displayed()
    browser.until("the cluster is healthy again", lambda: browser.text("#health a") == "Healthy")
    browser.until("the banner is hidden", lambda: not browser.find("#banner").is_displayed())
    assert browser.was_never_reloaded()
