"""Layout and contrast: in narrow windows, on long pages, in light and in dark mode."""

from __future__ import annotations

import math

import pytest

from browser import Browser
from cluster import LONG, NODES, Cluster, to, wait_until

PAGES = ((), ("apps",), ("hosts",), ("subscribers",), ("ring",), ("shards",), ("locks",), ("elections",), ("sessions",), ("documents",), ("events",), ("cluster",))
SUBJECTS = (("apps", "pay"), ("hosts", "web-1"), ("subscribers", "pay"), ("apps", "pay", "pay-03"), ("ring", "pay"), ("shards", "poll"), ("locks", "backup"), ("elections", "collector"), ("documents", "pay"), ("documents", "pay", "flow"), ("search",))

# Returns the navigation links that are not completely visible.
CUT = """
return [...document.querySelectorAll('#nav a')].filter(link => {
    const box = link.getBoundingClientRect();
    const nav = document.getElementById('nav').getBoundingClientRect();
    return box.left < nav.left || box.right > nav.right || box.right > innerWidth || box.top < 0 || box.bottom > innerHeight;
}).map(link => link.textContent)
"""
SCROLLED = """
return [...document.querySelectorAll('.scroll')].filter(each => each.scrollWidth > each.clientWidth).map(each => each.ariaLabel)
"""
TOO_WIDE = "return document.documentElement.scrollWidth - document.documentElement.clientWidth"

# Returns the text nodes whose contrast to their background is below WCAG 2 level AA, with their
# ratios. Colours are painted to a canvas to get their RGB values, because CSS allows many
# notations.
PALE = """
const context = new OffscreenCanvas(1, 1).getContext('2d', { willReadFrequently: true });
const painted = colour => {
    context.reset();
    context.fillStyle = colour;
    context.fillRect(0, 0, 1, 1);
    return [...context.getImageData(0, 0, 1, 1).data];
};
const over = ([r, g, b, alpha], ground) => [r, g, b].map((part, at) => part * alpha / 255 + ground[at] * (1 - alpha / 255));
const linear = part => part / 255 <= 0.04045 ? part / 255 / 12.92 : ((part / 255 + 0.055) / 1.055) ** 2.4;
const light = ([r, g, b]) => 0.2126 * linear(r) + 0.7152 * linear(g) + 0.0722 * linear(b);
const groundOf = element => {
    if (element.matches('.arc-label')) return painted(getComputedStyle(element.previousElementSibling).fill);
    const layers = [];
    for (let each = element; each; each = each.parentElement) layers.unshift(painted(getComputedStyle(each).backgroundColor));
    return layers.reduce((ground, layer) => over(layer, ground), [255, 255, 255]);
};
const pale = [];
const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (texts.nextNode()) {
    const element = texts.currentNode.parentElement;
    if (!texts.currentNode.data.trim() || !element.checkVisibility() || element.closest('.visually-hidden, :disabled, noscript')) continue;
    const style = getComputedStyle(element);
    const ground = groundOf(element);
    const text = over(painted(element instanceof SVGElement ? style.fill : style.color), ground);
    const [more, less] = [light(text), light(ground)].sort((one, other) => other - one);
    const ratio = (more + 0.05) / (less + 0.05);
    const size = parseFloat(style.fontSize);
    const large = size >= 24 || (size >= 18.66 && style.fontWeight >= 700);
    if (ratio < (large ? 3 : 4.5)) pale.push(`${texts.currentNode.data.trim().slice(0, 30)}: ${ratio.toFixed(2)}`);
}
return pale;
"""


@pytest.fixture(scope="module", autouse=True)
def sample_data(cluster: Cluster) -> None:
    """Creates enough data that each page shows all of its colours."""
    for number in range(30):
        cluster.register("pay", f"pay-{number:02}", zone=f"z{number % 3}", version="2.1.0", metadata={"build": str(number)})
    for number in range(60):
        cluster.register("cart", f"cart-{number:02}")
    for number in range(20):
        cluster.register("fetchers", f"fetcher-{number:02}")
    cluster.call("PUT", to("apps", "pay", "ring"), {"seed": 7, "replicas": 2})
    scaling = {"shards_per_worker": 5, "min": 1, "max": 10, "cooldown": "1m"}
    cluster.call("PUT", to("shard-sets", "poll"), {"workers": "fetchers", "apps": ["cart"], "copies": 1, "scaling": scaling})
    counts = to("shard-sets", "poll")
    wait_until("all shards are assigned", lambda: cluster.get(counts)["counts"]["assigned"] == 60)
    for number, state in ((3, "maintenance"), (4, "draining")):
        path = to("apps", "pay", "instances", f"pay-{number:02}", "override")
        cluster.call("PUT", path, {"state": state, "reason": "a new disk"})
    cluster.call("PUT", to("apps", "fetchers", "instances", "fetcher-07", "override"), {"state": "draining", "reason": "old"})
    session = cluster.call("POST", "/v1/sessions", {"ttl": LONG, "name": "host-1"})["session"]
    cluster.call("POST", to("locks", "backup", "acquire"), {"session": session, "owner": "nightly"})
    cluster.call("POST", to("elections", "collector", "campaign"), {"session": session, "value": "10.0.0.1:8719"})
    cluster.call("PUT", to("apps", "pay", "documents", "flow"), {"rules": [{"resource": "POST /pay", "count": 200}]})
    for address in ("10.0.1.1", "10.0.1.2"):
        cluster.add_host("web-1", [f"shop-{address}"], address=address)
    cluster.call("PUT", to("hosts", "web-1", "drain") + "?force=true", {"reason": "a new kernel"})
    follower = next(node for node in NODES if node != cluster.leader())
    cluster.call("POST", to("cluster", "nodes", follower, "drain"))
    # The workers are only registrations without a process, so nobody releases their shards, which stay "being revoked".
    wait_until("some shards are being revoked", lambda: cluster.get(counts)["counts"]["pending"] > 0)


@pytest.mark.parametrize("width", [320, 390, 1024, 1280])
def test_pages_and_navigation_fit_in_windows_of_any_width(cluster: Cluster, browser: Browser, width: int) -> None:
    with browser.width(width):
        for page in PAGES + SUBJECTS:
            browser.open(cluster.base("1"), *page)
            assert browser.run(CUT) == [], f"{page} cuts its navigation"
            assert browser.run(TOO_WIDE) <= 0, f"{page} is too wide"
            assert browser.run(SCROLLED) == [], f"{page} has tables that are too wide"


def test_the_reason_of_an_override_has_enough_space_in_windows_of_any_width(cluster: Cluster, browser: Browser) -> None:
    cluster.register("host", "10.9.0.1:8719", version="2.14.0-rc.3", zone="eu-west-1b", metadata={"build": "4703", "rack": "r7"})
    override = {"state": "draining", "reason": "Replace the power supply in rack 7 on Friday"}
    cluster.call("PUT", to("apps", "host", "instances", "10.9.0.1:8719", "override"), override)
    browser.open(cluster.base("1"), "apps", "host")
    for width in (700, 1024, 1110, 1300, 1440):
        with browser.width(width):
            assert browser.run("return document.querySelector('.override').getClientRects().length") <= 4, f"too many lines at {width}"
            assert browser.run(SCROLLED) == [], f"the table is too wide at {width}"


def test_the_arcs_of_a_ring_with_many_workers_are_wider_than_the_gaps(cluster: Cluster, browser: Browser) -> None:
    cluster.register_all([{"app": "large", "id": f"large-{number}", "ip": "10.0.0.1", "port": 80} for number in range(600)])
    cluster.call("PUT", to("apps", "large", "ring"), {"seed": 7, "replicas": 1})
    browser.open(cluster.base("1"), "ring", "large")
    gaps = browser.run("return [...document.querySelectorAll('.arc')].map(arc => parseFloat(getComputedStyle(arc).strokeWidth))")
    assert len(gaps) >= 500
    # The arcs' borders form the gaps between them. They must cover less than half of the inner circle (radius 96).
    assert sum(gaps) < math.pi * 96


def test_the_navigation_stays_visible_on_long_pages(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"), "shards", "poll")
    browser.run("scrollTo(0, document.documentElement.scrollHeight)")
    assert browser.run("return scrollY") > 0
    assert browser.run(CUT) == []


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_all_text_has_enough_contrast(cluster: Cluster, browser: Browser, scheme: str) -> None:
    with browser.colour_scheme(scheme):
        for page in PAGES + SUBJECTS:
            browser.open(cluster.base("1"), *page)
            assert browser.run(PALE) == [], f"{page} has text that is hard to read"


def test_the_letter_of_a_shard_being_revoked_has_a_plain_background(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"), "shards", "poll")
    markers = browser.run("""
        return [...document.querySelectorAll('.cell-revoking')].map(cell => [
            getComputedStyle(cell, '::before').backgroundColor === getComputedStyle(cell).backgroundColor,
            getComputedStyle(cell, '::before').content !== 'none'])
    """)
    assert markers and all(all(marker) for marker in markers)
