"""All disks are emptied while the dashboard is open, and a new cluster starts at the same addresses."""

from __future__ import annotations

from browser import Browser
from cluster import Cluster

# Number of writes in the earlier cluster. The new cluster has fewer, so its log is shorter.
EARLIER_WRITES = 50


def test_an_open_page_continues_with_the_new_cluster(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"net::ERR_|status of (404|410|503)")
    for number in range(EARLIER_WRITES):
        cluster.register("pay", f"earlier-{number}")
    browser.open(cluster.base("1"), "apps", "pay")
    cluster.recreate()
    cluster.register("pay", "new")
    browser.until("only the new instance is shown", lambda: [row[0] for row in browser.rows("Instances of pay") or []] == ["new"])
    assert browser.was_never_reloaded()
