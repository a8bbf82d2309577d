"""Malicious names are shown as text on every page, and never run as code."""

from __future__ import annotations

import pytest

from browser import Browser
from cluster import Cluster, to, wait_until

SCRIPT = "<script>window.ran = 'script'</script>"
IMAGE = "\"><img src=x onerror=\"window.ran = 'image'\">"
BACKWARDS = "pay\u202efdp.exe\u2066\u200b"
LONG_NAME = "long-" + "é" * 125  # 255 bytes
ADDRESS = "javascript:window.ran='address'"
TEMPLATE = "${window.ran = 'template'}/../%2e%2e/..\\&amp;"
NAMES = [SCRIPT, IMAGE, BACKWARDS, LONG_NAME, ADDRESS, TEMPLATE]

# Invisible characters are shown by their code points.
ESCAPED = {BACKWARDS: "payU+202Efdp.exeU+2066U+200B"}


@pytest.fixture(scope="module", autouse=True)
def hostile_names(cluster: Cluster) -> None:
    """Creates an app, an instance, a ring and a shard set with each hostile name, and one lock with such a name."""
    for name in NAMES:
        short = name[:60]
        cluster.register(name, name, hostname=short, version=short, zone=short, metadata={short: name, "plain": name})
        cluster.call("PUT", to("apps", name, "ring"), {"seed": 1, "replicas": 1})
        cluster.call("PUT", to("apps", name, "instances", name, "override"), {"state": "draining", "reason": name})
        cluster.call("DELETE", to("apps", name, "instances", name, "override"))
        cluster.call("PUT", to("shard-sets", name), {"workers": name, "apps": [each for each in NAMES if each != name][:3]})
    session = cluster.call("POST", "/v1/sessions", {"ttl": "1h", "name": SCRIPT})["session"]
    cluster.call("POST", to("locks", IMAGE, "acquire"), {"session": session, "owner": SCRIPT, "mode": "exclusive"})
    wait_until("the shards are assigned", lambda: cluster.get(to("shard-sets", SCRIPT))["counts"]["assigned"] == 3)


def assert_only_text(browser: Browser) -> None:
    assert browser.run("return window.ran ?? null") is None
    made = browser.run("return [...document.querySelectorAll('main script, main img, main iframe, dialog img, dialog script')].length")
    assert made == 0, "a name became markup"
    foreign_links = browser.run(
        "return [...document.querySelectorAll('a')].map(link => link.href).filter(href => !href.startsWith('http'))")
    assert foreign_links == [], "a name became an address"


def escaped(name: str) -> str:
    return ESCAPED.get(name, name)


def test_the_lists_show_hostile_names_as_text(cluster: Cluster, browser: Browser) -> None:
    for page, table in (("apps", "Apps"), ("ring", "Rings"), ("shards", "Shard sets")):
        browser.open(cluster.base("1"), page)
        assert {row[0] for row in browser.rows(table)} == {escaped(name) for name in NAMES}
        assert_only_text(browser)


@pytest.mark.parametrize("name", NAMES, ids=["script", "image", "backwards", "long", "address", "template"])
def test_the_pages_of_a_hostile_name_show_it_as_text(cluster: Cluster, browser: Browser, name: str) -> None:
    browser.open(cluster.base("1"), "apps", name)
    assert browser.row(f"Instances of {name}", escaped(name))
    assert_only_text(browser)
    browser.open(cluster.base("1"), "apps", name, name)
    assert escaped(name) in browser.text("h1")
    assert escaped(name) in browser.text(".pairs")
    assert any("draining" in row[2] for row in browser.rows(f"History of {name}"))
    assert_only_text(browser)
    browser.open(cluster.base("1"), "ring", name)
    assert escaped(name) in browser.text("main table")
    assert_only_text(browser)
    browser.open(cluster.base("1"), "shards", name)
    assert escaped(name) in browser.text("main .card:last-of-type table")
    assert browser.run("return document.querySelectorAll('.cell').length") == 3
    assert_only_text(browser)


def test_locks_sessions_and_documents_show_hostile_names_as_text(cluster: Cluster, browser: Browser) -> None:
    cluster.call("PUT", to("apps", IMAGE, "documents", SCRIPT), {IMAGE: SCRIPT})
    for page, name in (
        (("locks",), IMAGE), (("locks", IMAGE), SCRIPT), (("sessions",), SCRIPT), (("documents",), SCRIPT), (("documents", IMAGE, SCRIPT), SCRIPT),
    ):  # fmt: skip
        browser.open(cluster.base("1"), *page)
        browser.until("the name is shown", lambda: name in browser.text())
        assert_only_text(browser)


def test_hosts_show_hostile_names_as_text(cluster: Cluster, browser: Browser) -> None:
    for name in (IMAGE, BACKWARDS, TEMPLATE):
        for address in (SCRIPT, ADDRESS):
            cluster.add_host(name, [], address=address)
        cluster.call("PUT", to("hosts", name, "drain") + "?force=true", {"reason": SCRIPT})
        for page in ((), ("hosts",), ("hosts", name)):
            browser.open(cluster.base("1"), *page)
            assert escaped(name) in browser.text()
            assert_only_text(browser)
        assert browser.stats()["Address"] == SCRIPT
        # The drain also covers the instances of the other tests that give this host name.
        cluster.call("DELETE", to("hosts", name, "drain"))


def test_events_and_dialogs_show_hostile_names_as_text(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"), "events")
    table = browser.text("main table")
    for name in NAMES:
        assert escaped(name) in table
    assert_only_text(browser)
    browser.open(cluster.base("1"))
    assert_only_text(browser)
    browser.open(cluster.base("1"), "apps", IMAGE)
    browser.find("td.last button").click()
    browser.find("[role=menuitem]").click()
    browser.until("the dialog is open", lambda: "Ring" in browser.text("dialog .preview"))
    assert IMAGE in browser.text("dialog .subject")
    assert_only_text(browser)


def test_a_long_or_backwards_name_does_not_widen_the_page(cluster: Cluster, browser: Browser) -> None:
    for page in (("apps",), ("apps", LONG_NAME, LONG_NAME), ("apps", BACKWARDS), ("events",)):
        browser.open(cluster.base("1"), *page)
        too_wide = browser.run("return document.documentElement.scrollWidth - document.documentElement.clientWidth")
        assert too_wide <= 0, f"{page} is {too_wide} pixels too wide"
