"""An app with very many instances opens quickly and can be searched."""

from __future__ import annotations

import os
import re

from selenium.webdriver.common.keys import Keys

from browser import Browser
from cluster import Cluster, to, wait_until

INSTANCES = int(os.environ.get("BIG_APP_INSTANCES", "100000"))

# Maximum number of DOM elements on a page with a hundred rows, however many instances the app has.
ELEMENTS_MAX = 5_000


def test_a_big_app_opens_with_few_elements_and_can_be_searched(cluster: Cluster, browser: Browser) -> None:
    cluster.register_all([
        {
            "app": "big", "id": f"big-{number:06}", "ip": f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}",
            "port": 8080, "zone": f"z{number % 5}", "metadata": {"rack": f"r{number // 40}"},
        }
        for number in range(INSTANCES)
    ])  # fmt: skip
    browser.open(cluster.base("1"), "apps", "big")
    assert browser.stats()["up"] == f"{INSTANCES:,}"
    assert len(browser.rows("Instances of big")) == 100
    assert browser.elements() < ELEMENTS_MAX
    search = browser.find("main input[type=search]")
    last = f"big-{INSTANCES - 1:06}"
    search.send_keys(last)
    browser.until("the last instance is found", lambda: [row[0] for row in browser.rows("Instances of big")] == [last])
    search.send_keys(Keys.CONTROL + "a")
    search.send_keys(Keys.NULL, f"zone=z1,rack=r{INSTANCES // 80}")
    rack = range(INSTANCES // 80 * 40, INSTANCES // 80 * 40 + 40)
    expected = [f"big-{number:06}" for number in rack if number % 5 == 1]
    browser.until("the instances of its rack are found", lambda: [row[0] for row in browser.rows("Instances of big")] == expected)
    search.send_keys(Keys.CONTROL + "a", Keys.DELETE)
    browser.until("all instances are listed again", lambda: len(browser.rows("Instances of big")) == 100)
    browser.run("[...document.querySelectorAll('button')].find(button => button.textContent === 'Next').click()")
    browser.until("the next page is shown", lambda: browser.rows("Instances of big")[0][0] == "big-000100")
    assert browser.elements() < ELEMENTS_MAX
    assert browser.was_never_reloaded()


def test_an_expiry_is_shown_although_many_events_of_shards_follow_it(cluster: Cluster, browser: Browser) -> None:
    cluster.register("short", "short-1", ttl="1s")
    wait_until("the instance is evicted", lambda: cluster.get(to("apps", "short", "instances"))["instances"] == [])
    cluster.register("workers", "worker-1")
    scaling = {"shards_per_worker": 1_000, "min": 1, "max": 10_000, "cooldown": "1s"}
    cluster.call("PUT", to("shard-sets", "all"), {"workers": "workers", "apps": ["big"], "scaling": scaling})
    wait_until("all shards are assigned", lambda: cluster.get(to("shard-sets", "all"))["counts"]["assigned"] == INSTANCES)
    browser.open(cluster.base("1"), "apps")
    assert "none up; 1 expired in the last 10 min" in browser.row("Apps", "short")


def test_large_numbers_have_separators_even_in_messages_from_the_node(cluster: Cluster, browser: Browser) -> None:
    many = f"{INSTANCES:,}"
    browser.open(cluster.base("1"), "shards", "all")
    browser.until("all are counted", lambda: browser.stats()["Shards"] == many)
    pages = (("shards",), ("shards", "all"), ("apps",), ("apps", "big"), ())
    for page in pages:
        browser.open(cluster.base("1"), *page)
        assert many in browser.text()
        # Replace tags with spaces, so that the numbers in neighbouring cells do not run together.
        text = re.sub("<[^>]*>", " ", browser.run("return document.querySelector('main').innerHTML"))
        assert str(INSTANCES) not in text, f"{page} has a number without separators"
