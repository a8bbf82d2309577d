"""The dashboard's views of an app's subscribers, and of static shards."""

from __future__ import annotations

import contextlib
import urllib.request
from urllib.parse import urlencode

from browser import Browser
from cluster import Cluster, to, wait_until

HOSTILE = "<img src=x>"


def boxes(browser: Browser) -> dict[str, str]:
    """Returns the text below the name of each app in the graph."""
    return dict(browser.run("return [...document.querySelectorAll('.dependencies .label')].map((it) => [it.textContent, it.nextSibling.textContent])"))


def test_the_subscribers_of_an_app_are_listed_and_drawn(cluster: Cluster, browser: Browser) -> None:
    cluster.register("pay", "a")
    cluster.register("pay", "b", health={"status": "unhealthy"})
    http = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.ExitStack() as watches:
        for node, subscriber, watched in [("1", "shop", "pay"), ("2", HOSTILE, "pay"), ("3", "web", "shop"), ("3", "other", "cart")]:
            query = urlencode({"app": watched, "subscriber_app": subscriber, "subscriber": f"of-{subscriber}"})
            watches.enter_context(http.open(f"{cluster.base(node)}/v1/watch?{query}"))
        browser.open(cluster.base("1"), "subscribers", "pay")
        browser.until("both are listed", lambda: [row[0] for row in browser.rows("Subscribers of pay")] == [HOSTILE, "shop"])
        browser.until("both are current", lambda: [row[-1] for row in browser.rows("Subscribers of pay")] == ["current"] * 2)
        assert list(boxes(browser)) == ["pay", HOSTILE, "shop", "web"]
        assert boxes(browser)["pay"] == "1 of 2 up · 2 subscribers"
        browser.find("#nav a[href='#/subscribers']").click()
        browser.until("all apps are drawn", lambda: set(boxes(browser)) == {"pay", HOSTILE, "shop", "web", "cart", "other"})
        browser.find(".dependencies a.warn").click()
        browser.until("the unhealthy app is open", lambda: browser.rows("Subscribers of pay"))
    browser.until("they are forgotten", lambda: "This app has no subscribers." in browser.text())


def test_a_static_shard_links_to_no_instance(cluster: Cluster, browser: Browser) -> None:
    cluster.register("workers", "w")
    cluster.call("PUT", to("shard-sets", "jobs"), {"workers": "workers", "shards": ["tenant-a", "tenant-b"]})
    wait_until("the shards are assigned", lambda: cluster.get(to("shard-sets", "jobs"))["counts"]["assigned"] == 2)
    browser.open(cluster.base("1"), "shards", "jobs")
    browser.until("the set is shown", lambda: "static" in browser.stats().get("Shard apps", ""))
    browser.open(cluster.base("1"), "apps", "workers", "w")
    browser.until("its shards are shown", lambda: "tenant-b" in browser.text())
    assert browser.run("return document.querySelectorAll('a[href*=tenant]').length") == 0
