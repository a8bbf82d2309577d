"""The dashboard's actions on nodes: maintenance, removal, and changing the number of voters. The
cluster has three voters and one node without a vote, the standby."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import NODES, Cluster, running_cluster

STANDBY = "4"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster() as started:
        started.join(STANDBY)
        yield started


def followers(cluster: Cluster) -> list[str]:
    leader = cluster.leader()
    return [node for node in NODES if node != leader]


def column(browser: Browser, head: str) -> dict[str, str]:
    """Returns one column of the table of nodes: its cells by node id."""
    heads = browser.run("return [...document.querySelectorAll('main th')].map(head => head.textContent)")
    return {row[0].split()[0]: row[heads.index(head)] for row in browser.rows("Nodes")}


def press(browser: Browser, label: str, *keys: str) -> None:
    browser.run("document.querySelector(`[aria-label='${arguments[0]}']`).focus()", label)
    browser.press(*keys)


def test_a_node_is_drained_and_resumed_and_the_others_say_why_they_may_not_stop(cluster: Cluster, browser: Browser) -> None:
    drained, other = followers(cluster)
    browser.open(cluster.base(other), "cluster")
    browser.until("all nodes may stop", lambda: set(column(browser, "May stop").values()) == {"yes"})
    assert column(browser, "Role")[STANDBY] == "standby"
    press(browser, f"Actions for node {drained}", Keys.ENTER, Keys.ENTER)
    browser.until("the dialog is open", lambda: browser.text("dialog h2") == f"Drain node {drained}")
    browser.press(Keys.TAB, Keys.ENTER)
    browser.until("the node is drained", lambda: column(browser, "Role")[drained] == "follower, drained")
    reason = f"no: node {drained} is drained"
    assert column(browser, "May stop") == {STANDBY: "yes", drained: "yes", other: reason, cluster.leader(): reason}
    browser.open(cluster.base(other))
    browser.until("the overview shows it", lambda: (browser.row("Nodes", f"Node {drained}") or [])[1:2] == ["follower, drained"])
    assert browser.text("#health a") == "Healthy"

    browser.open(cluster.base(other), "cluster")
    browser.until("the nodes are shown", lambda: browser.rows("Nodes"))
    press(browser, f"Actions for node {drained}", Keys.ENTER, Keys.ENTER)
    browser.until("the dialog is open", lambda: browser.text("dialog h2") == f"Resume node {drained}")
    browser.press(Keys.TAB, Keys.ENTER)
    browser.until("all nodes may stop again", lambda: set(column(browser, "May stop").values()) == {"yes"})


def test_a_follower_is_made_the_leader(cluster: Cluster, browser: Browser) -> None:
    chosen = followers(cluster)[0]
    browser.open(cluster.base(STANDBY), "cluster")
    browser.until("it is a follower", lambda: column(browser, "Role").get(chosen) == "follower")
    press(browser, f"Actions for node {chosen}", Keys.ENTER, Keys.ARROW_DOWN, Keys.ENTER)
    browser.until("the dialog is open", lambda: browser.text("dialog h2") == f"Make node {chosen} the leader")
    browser.press(Keys.TAB, Keys.ENTER)
    browser.until("it is shown as the leader", lambda: column(browser, "Role")[chosen] == "leader")
    browser.until("it leads", lambda: cluster.leader() == chosen)


def test_the_number_of_voters_is_changed(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base(STANDBY), "cluster")
    browser.until("three nodes vote", lambda: "3 of 4 nodes vote" in browser.text("#voters"))
    # The dialog opens with the current number of voters selected.
    press(browser, "Change the number of voters", Keys.ENTER)
    browser.press(Keys.ARROW_UP, Keys.TAB, Keys.TAB, Keys.ENTER)
    browser.until("one node votes", lambda: "1 of 4 nodes votes" in browser.text("#voters"))
    assert column(browser, "May stop")[cluster.leader()] == "no: needed for a majority"
    press(browser, "Change the number of voters", Keys.ENTER)
    browser.press(Keys.ARROW_DOWN, Keys.TAB, Keys.TAB, Keys.ENTER)
    browser.until("three nodes vote again", lambda: "3 of 4 nodes vote" in browser.text("#voters"))


def test_a_lost_standby_does_not_count_towards_the_majority_and_is_removed(cluster: Cluster, browser: Browser) -> None:
    leader = cluster.leader()
    nodes = cluster.get("/v1/cluster")["nodes"]
    lost_voter = next(node["id"] for node in nodes if node["votes"] and node["id"] != leader)
    standby = next(node["id"] for node in nodes if not node["votes"])
    browser.open(cluster.base(leader), "cluster")
    cluster.kill(standby)
    cluster.kill(lost_voter)
    browser.until("both are unreachable", lambda: list(column(browser, "Role").values()).count("unreachable") == 2)
    assert browser.text("#health a") == "Degraded"
    assert browser.stats()["Leader"] == f"node {leader}"

    press(browser, f"Actions for node {standby}", Keys.ENTER, Keys.ARROW_UP, Keys.ENTER)
    browser.until("the dialog is open", lambda: browser.text("dialog h2") == f"Remove node {standby}")
    # When the dialog opens, the cancel button has the focus.
    browser.press(Keys.ENTER)
    browser.until("the dialog is closed", lambda: not browser.text("dialog"))
    assert browser.focused() == f"Actions for node {standby}"
    browser.press(Keys.ENTER, Keys.ARROW_UP, Keys.ENTER, Keys.TAB, Keys.ENTER)
    browser.until("the node is removed", lambda: standby not in column(browser, "Role"))
