"""Outages during which all nodes run: no disk space, and shards without workers."""

from __future__ import annotations

from browser import Browser
from cluster import NODES, Cluster, to, wait_until


def health(browser: Browser) -> str:
    return browser.text("#health a")


def click(browser: Browser, label: str) -> None:
    browser.find(f"button[aria-label='{label}']").click()


def test_without_disk_space_on_a_majority_the_cluster_is_read_only(cluster: Cluster, browser: Browser) -> None:
    cluster.register("pay", "existing")
    leader = cluster.leader()
    browser.open(cluster.base(leader))
    browser.until("the cluster is healthy", lambda: health(browser) == "Healthy")
    others = [node for node in NODES if node != leader]
    for node in others:
        cluster.kill(node)
        # Require more free space than any disk has, so that the node treats its disk as full.
        cluster.start_node(node, "--disk-reserve-mib", str(10**9))
    browser.until("the cluster is read-only", lambda: health(browser) == "Read-only")
    assert "health-bad" in browser.find("#health a").get_attribute("class")
    # The cluster is already read-only while the second node is still starting, and reported as not responding.
    reason = f"no disk space on nodes {' and '.join(others)}"
    browser.until("both nodes are named", lambda: reason in browser.find("#health a").get_attribute("title"))
    browser.open(cluster.base(leader), "cluster")
    assert "No alarms." not in browser.text()
    for node in others:
        cluster.kill(node)
        cluster.start_node(node)
        cluster.wait_until_ready(node)
    browser.until("the cluster is healthy again", lambda: health(browser) == "Healthy")


def test_the_loss_of_the_last_worker_is_announced_and_reported(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/fetchers/ring/simulate .* status of 404")
    cluster.register("fetchers", "f1")
    for shard in range(6):
        cluster.register("sources", f"s{shard}")
    cluster.call("PUT", to("shard-sets", "poll"), {"workers": "fetchers", "apps": ["sources"]})
    wait_until("the shards are assigned", lambda: cluster.get(to("shard-sets", "poll"))["counts"]["assigned"] == 6)
    browser.open(cluster.base("1"), "shards", "poll")
    click(browser, "Simulate the removal of f1")
    browser.until("the simulation warns", lambda: "6 shards would have no worker" in browser.text())
    browser.open(cluster.base("1"), "apps", "fetchers")
    click(browser, "Actions for f1")
    browser.find("[role=menuitem].danger").click()
    browser.until("the preview warns", lambda: "6 shards would have no worker" in browser.text("dialog .preview"))
    browser.find("#field-reason").send_keys("sold")
    browser.find("dialog button.danger").click()
    browser.until("the outage is reported", lambda: health(browser) == "No workers")
    cluster.register("fetchers", "f2")
    browser.until("the cluster is healthy again", lambda: health(browser) == "Healthy")
