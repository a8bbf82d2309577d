"""Browser tests that check that each page of the dashboard shows the data that the API returns."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from browser import Browser
from cluster import LONG, NODES, Cluster, to, wait_until


@pytest.fixture(scope="module", autouse=True)
def sample_data(cluster: Cluster) -> None:
    """Creates the data for all tests here: the app ``pay`` with a ring of 12 instances, and the shard set ``poll``, in
    which 3 workers share 20 shards."""
    for number in range(12):
        cluster.register(
            "pay", f"pay-{number:02}", ip=f"10.1.0.{number + 1}", zone=f"z{number % 3}", version="2.1.0",
            weight=1 + number % 2, metadata={"build": str(4700 + number)},
        )  # fmt: skip
    for number in range(20):
        cluster.register("cart", f"cart-{number:02}", ip=f"10.2.0.{number + 1}")
    for number in range(3):
        cluster.register("fetchers", f"fetcher-{number}", ip=f"10.3.0.{number + 1}")
    cluster.call("PUT", to("apps", "pay", "ring"), {"seed": 7, "replicas": 2})
    scaling = {"shards_per_worker": 5, "min": 1, "max": 10, "cooldown": "1m"}
    cluster.call("PUT", to("shard-sets", "poll"), {"workers": "fetchers", "apps": ["cart"], "copies": 1, "scaling": scaling})
    maintenance = {"state": "maintenance", "reason": "a new disk"}
    cluster.call("PUT", to("apps", "pay", "instances", "pay-03", "override"), maintenance)
    wait_until("all shards are assigned", lambda: counts(cluster)["assigned"] == 20 and counts(cluster)["pending"] == 0)


def counts(cluster: Cluster) -> dict[str, int]:
    return cluster.get(to("shard-sets", "poll"))["counts"]


def test_the_overview_shows_health_nodes_counts_and_the_last_events(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"))
    status = cluster.get("/v1/cluster")
    browser.until("the cluster is healthy", lambda: browser.text("#health a") == "Healthy")
    stats = browser.stats()
    assert stats["Leader"] == f"node {status['leader']}"
    assert stats["Assigned"] == "20"
    assert stats["Workers"] == "3"
    roles = {"1": "follower", "2": "follower", "3": "follower", status["leader"]: "leader"}
    assert [row[:2] for row in browser.rows("Nodes")] == [
        [f"Node {node} this node" if node == "1" else f"Node {node}", roles[node]] for node in NODES]
    assert browser.rows("Apps with problems") == []
    bar = browser.run("return document.querySelector('.bar').getAttribute('aria-label')")
    assert bar == ", ".join(f"{status['counts'][state]} {state}" for state in ("up", "suspect", "starting", "unhealthy", "draining", "maintenance"))
    shown = browser.rows("Last events")
    kinds = "instance,app,ring,lock,election,alarm,document"
    history = cluster.get(f"/v1/events?kind={kinds}&limit=15")["events"]
    assert [[row[2], row[-1]] for row in shown] == [[each["kind"], str(each["revision"])] for each in history]
    override = next(row for row in shown if row[3] == "pay/pay-03")
    assert override[1] == "changed operator" and override[4].startswith("maintenance, was up")


def test_charts_show_earlier_samples_when_the_page_opens(cluster: Cluster, browser: Browser) -> None:
    def has_three_samples() -> bool:
        # A sample has no heartbeat rate if no leader responded at that time.
        samples = cluster.get("/v1/cluster/samples", node="1")["samples"][-3:]
        return sum(sample.get("heartbeats_per_second") is not None for sample in samples) == 3

    wait_until("the node has three samples", has_three_samples)
    browser.open(cluster.base("1"))
    browser.until("the charts are shown", lambda: browser.run("return document.querySelectorAll('.spark path').length === 2"))
    assert browser.run("return [...document.querySelectorAll('.spark path')].every(each => each.getAttribute('d').split('L').length >= 3)")
    browser.find("[aria-label='Charts of the last 24 h']").click()
    assert browser.find("[aria-label='Charts of the last 24 h']").get_attribute("aria-pressed") == "true"


def test_the_cluster_page_downloads_a_backup_and_shows_the_last_one(cluster: Cluster, browser: Browser, tmp_path: Path) -> None:
    browser.driver.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    browser.open(cluster.base("2"), "cluster")
    browser.until("there is none", lambda: browser.stats().get("Last backup", "").startswith("none"))
    browser.run("document.querySelector('[aria-label=\"Download a backup\"]').click()")
    browser.find("dialog [type=submit]").click()
    [file] = wait_until("the file is saved", lambda: list(tmp_path.glob("roster-????????T??????Z-*.backup")))
    check = subprocess.run([os.environ["ROSTER"], "backup", "check", file], capture_output=True, text=True, check=True)
    assert f"revision {file.stem.split('-')[-1]}," in check.stdout
    browser.until("it is shown with its node", lambda: "by node 2" in browser.stats()["Last backup"])


def test_the_apps_page_lists_each_app_with_its_counts(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("2"), "apps")
    expected = [
        [app["app"], str(sum(app["counts"].values())), *(str(app["counts"][state]) for state in app["counts"])]
        for app in cluster.get("/v1/apps")["apps"]
    ]
    assert [row[:8] for row in browser.rows("Apps")] == expected
    assert [row[0] for row in expected] == ["cart", "fetchers", "pay"]


def test_an_apps_page_lists_its_instances_and_filters_them(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("3"), "apps", "pay")
    instances = cluster.get(to("apps", "pay", "instances"))["instances"]
    expected = [[each["id"], f"{each['ip']}:{each['port']}"] for each in instances]
    # Instances that are not up come first.
    expected.insert(0, expected.pop(3))
    assert [[row[0], row[3]] for row in browser.rows("Instances of pay")] == expected
    assert browser.rows("Instances of pay")[0][1].startswith("maintenancea new disk, since ")
    with browser.width(1440):
        head = next(each for each in browser.driver.find_elements("css selector", "th button") if each.text.startswith("Weight"))
        head.click()
    assert {row[6] for row in browser.rows("Instances of pay")[:6]} == {"2"}
    assert browser.stats()["maintenance"] == "1"
    browser.find("main input[type=search]").send_keys("zone=z1,weight=2")
    matching = [each["id"] for each in instances if each["zone"] == "z1" and each["weight"] == 2]
    browser.until("the filter is applied", lambda: [row[0] for row in browser.rows("Instances of pay")] == matching)


def test_an_invalid_filter_is_explained(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/pay/instances\?.* status of 400")
    browser.open(cluster.base("1"), "apps", "pay")
    browser.find("main input[type=search]").send_keys('zone == "a"')
    browser.until("the error is shown", lambda: browser.find("main .problem").is_displayed())
    assert "filter" in browser.text("main .problem")


def test_an_instances_page_shows_its_record_and_its_history(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"), "apps", "pay", "pay-03")
    record = cluster.get(to("apps", "pay", "instances", "pay-03"))
    stats = browser.stats()
    assert stats["Address"] == "10.1.0.4:8080"
    assert stats["Zone"] == record["zone"]
    assert stats["TTL"] == record["ttl"]
    assert stats["Incarnation"] == str(record["incarnation"])
    assert "maintenance by an operator: a new disk" in browser.text(".warning")
    assert "build" in browser.text(".pairs") and "4703" in browser.text(".pairs")
    history = browser.rows("History of pay-03")
    assert any(row[1] == "joined" for row in history), history
    browser.open(cluster.base("1"), "apps", "fetchers", "fetcher-1")
    held = cluster.get(to("shard-sets", "poll", "workers", "fetcher-1"))["shards"]
    assert f"holds {len(held)} shards" in browser.text()


def test_the_ring_page_shows_the_workers_and_the_owner_of_a_key(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"), "ring")
    ring = cluster.get(to("apps", "pay", "ring"))
    assert browser.row("Rings", "pay") == ["pay", str(len(ring["workers"])), str(len(ring["slots"])), "2", str(ring["epoch"])]
    browser.open(cluster.base("1"), "ring", "pay")
    workers = browser.rows("Workers of the ring of pay")
    assert {row[0].split(" ")[1]: row[1] for row in workers} == {id: str(weight) for id, weight in ring["workers"]}
    browser.find("main input[type=search]").send_keys("some-key")
    first, second = cluster.get(to("apps", "pay", "ring", "owners") + "?key=some-key")["owners"]
    expected = f"Owned by {first['id']}, replicas on {second['id']} at epoch {ring['epoch']}"
    browser.until("the owner is shown", lambda: browser.text(".found") == expected)


def test_the_ring_page_of_an_app_without_a_ring_suggests_one_and_updates_when_it_is_created(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/cart/ring .* status of 404")
    browser.open(cluster.base("1"), "ring", "cart")
    text = browser.find("main").text
    assert "This app has no ring." in text
    assert "roster ring create cart" in text
    assert "The ring has no workers" not in text
    # The page has no search field of its own, so pressing "/" focuses the global one.
    browser.press("/")
    assert browser.focused() == "search"
    cluster.call("PUT", to("apps", "cart", "ring"), {"seed": 1, "replicas": 1})
    browser.until("the ring is shown", lambda: len(browser.rows("Workers of the ring of cart")) == 20)
    assert "This app has no ring." not in browser.find("main").text
    cluster.call("DELETE", to("apps", "cart", "ring"))
    browser.until("the page reports that the ring was deleted", lambda: "This app has no ring." in browser.find("main").text)
    assert browser.was_never_reloaded()


def test_the_ring_page_of_an_unknown_app_does_not_suggest_a_ring(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/nobody/ring .* status of 404")
    browser.open(cluster.base("1"), "ring", "nobody")
    browser.until("the error is shown", lambda: "nobody" in browser.text("main .problem"))
    assert "ring create" not in browser.text()


def test_the_shards_page_shows_the_assignments(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("2"), "shards")
    row = browser.row("Shard sets", "poll")
    assert row is not None and row[1:6] == ["fetchers", "cart", "20", "20", "0"]
    browser.open(cluster.base("2"), "shards", "poll")
    titles = browser.run("return [...document.querySelectorAll('.cell')].map(cell => cell.title)")
    shards = cluster.get(to("shard-sets", "poll", "shards"))["shards"]
    assert titles == [f"{each['shard']}: held by {each['holder']}" for each in shards]


def test_the_page_of_an_app_follows_its_traffic_policy(cluster: Cluster, browser: Browser) -> None:
    # The page is still open when the app is deleted.
    browser.allow(r"/v1/apps/canary.* status of 404")
    cluster.call("PUT", to("apps", "canary"), {"split": {"<b>": 10, "v1": 90}, "retries": 2, "call_timeout": "3s"})
    try:
        browser.open(cluster.base("1"), "apps", "canary")
        stats = browser.stats()
        assert "".join(stats["Split"].split()) == "v190%<b>10%"
        assert stats["Retries"].startswith("2") and stats["Call timeout"].startswith("3s")
        cluster.call("PUT", to("apps", "canary"), {})
        wait_until("the split is gone", lambda: "Split" not in browser.stats())
    finally:
        cluster.call("DELETE", to("apps", "canary"))


def test_the_page_of_a_shard_set_shows_the_load_and_why_a_shard_is_not_running(cluster: Cluster, browser: Browser) -> None:
    # The page is still open when the set is deleted.
    browser.allow(r"/v1/shard-sets/loaded.* status of 404")
    for worker in "loaded-1", "loaded-2":
        cluster.register("loaded", worker)
    settings = {"shards": ["hot", "warm", "cold"], "cost": "weight", "weights": {"hot": 9, "warm": 4}, "max_per_worker": 1}
    cluster.call("PUT", to("shard-sets", "loaded"), {"workers": "loaded", **settings})
    try:
        wait_until("two shards are assigned", lambda: cluster.get(to("shard-sets", "loaded"))["counts"]["assigned"] == 2)
        browser.open(cluster.base("1"), "shards", "loaded")
        bars = browser.run("return [...document.querySelectorAll('.load-bar')].map(bar => bar.textContent)")
        assert sorted(bar.split(": ")[1] for bar in bars) == ["4", "9"]
        assert [row[0] for row in browser.rows("Heaviest shards")] == ["hot", "warm", "cold"]
        assert browser.rows("Shards that are not running") == [["cold", "unassigned", "", "1", "the workers have reached max_per_worker (1)"]]
    finally:
        cluster.call("DELETE", to("shard-sets", "loaded"))
        cluster.call("DELETE", to("apps", "loaded") + "?cascade=true")


def test_the_page_of_a_shard_set_shows_the_desired_number_of_workers(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("3"), "shards", "poll")
    scaling = cluster.get(to("shard-sets", "poll", "scaling"))
    stats = browser.stats()
    assert stats["Desired"] == str(scaling["desired"])
    assert stats["Current"].startswith(str(scaling["current"]))
    assert scaling["reason"] in browser.text()


def test_the_axis_of_the_scaling_chart_covers_all_values(cluster: Cluster, browser: Browser) -> None:
    scaling = {"shards_per_worker": 4, "min": 1, "max": 10, "cooldown": "1s"}
    cluster.call("PUT", to("shard-sets", "five"), {"workers": "fetchers", "apps": ["cart"], "copies": 1, "scaling": scaling})
    try:
        wait_until("five workers are desired", lambda: cluster.get(to("shard-sets", "five", "scaling"))["desired"] == 5)
        browser.open(cluster.base("3"), "shards", "five")
        labels = browser.run("return [...document.querySelectorAll('.axis[text-anchor=end]')].map(label => label.textContent)")
        assert max(int(label) for label in labels if label.isdecimal()) >= 5, labels
    finally:
        cluster.call("DELETE", to("shard-sets", "five"))


def test_the_events_page_shows_the_history_newest_first(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"), "events", query="?app=pay&kind=instance")
    history = cluster.get("/v1/events?app=pay&kind=instance&limit=100")["events"]
    assert [[row[3], row[-1]] for row in browser.rows("Events")] == [[f"pay/{each['id']}", str(each["revision"])] for each in history]


def test_events_are_filtered_by_reason_instance_and_part_of_the_app(cluster: Cluster, browser: Browser) -> None:
    for app in ("mail-in", "mail-out"):
        cluster.register(app, f"{app}-1")
        cluster.register(app, f"{app}-2")
        cluster.call("DELETE", to("apps", app, "instances", f"{app}-2") + "?reason=sold")
    browser.open(cluster.base("1"), "events", query="?reason=operator")
    assert all(row[1].endswith("operator") for row in browser.rows("Events"))
    app, instance = browser.driver.find_elements("css selector", "main input[type=search]")[:2]
    app.send_keys("mail")
    browser.until("two have left", lambda: [row[1:4] for row in browser.rows("Events")] == [
        ["left operator", "instance", f"{name}/{name}-2"] for name in ("mail-out", "mail-in")])
    instance.send_keys("in-2")
    browser.until("one is left", lambda: [row[3] for row in browser.rows("Events")] == ["mail-in/mail-in-2"])


def test_the_cluster_page_shows_the_nodes_and_their_roles(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("2"), "cluster")
    browser.until("the nodes are shown", lambda: len(browser.rows("Nodes")) == 3)
    leader = cluster.leader()
    for row, node in zip(browser.rows("Nodes"), NODES):
        assert row[0] == (f"{node} this node" if node == "2" else node)
        assert row[1] == ("leader" if node == leader else "follower")
        assert row[2] == f"127.0.0.1:{cluster.api[node]}"
    assert browser.stats()["Cluster id"] == cluster.get("/v1/cluster")["cluster_id"]
    assert "No alarms." in browser.text()
    browser.until("the states were compared", lambda: browser.stats()["State hashes"].startswith("equal"))


def test_the_search_opens_a_single_hit_and_lists_several(cluster: Cluster, browser: Browser) -> None:
    browser.open(cluster.base("1"))
    browser.press("/")
    assert browser.focused() == "search"
    browser.press("10.2.0.7", "\ue007")
    browser.until("the instance is shown", lambda: browser.text("h1") == "Apps / cart / cart-06")
    session = cluster.call("POST", "/v1/sessions", {"ttl": "1h", "name": "nightly"})["session"]
    cluster.call("POST", to("locks", "searched", "acquire"), {"session": session, "owner": "job-1", "mode": "exclusive"})
    cluster.register("searched", "gone", ttl="1s")
    wait_until("it has expired", lambda: cluster.get("/v1/events?app=searched&limit=1")["events"][0]["event"] == "delete")
    browser.open(cluster.base("1"), "search", query="?q=searched")
    app, lock, gone = browser.rows("Search results")
    assert (app[:2], lock, gone[:2]) == (["searched", "app"], ["searched", "lock", "held by job-1"], ["searched/gone", "instance"])
    assert gone[2].startswith("expired at ") and "last heartbeat 1." in gone[2]
    assert browser.was_never_reloaded()


def test_the_page_of_an_unknown_app_updates_when_the_app_appears(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/apps/late.* status of 404")
    browser.open(cluster.base("1"), "apps", "late")
    assert "opens automatically" in browser.text()
    cluster.register("late", "late-1", ttl=LONG)
    browser.until("the app is shown", lambda: browser.row("Instances of late", "late-1"))
    assert browser.was_never_reloaded()


def test_the_open_pages_of_a_shard_set_and_an_app_say_when_they_are_deleted(cluster: Cluster, browser: Browser) -> None:
    browser.allow(r"/v1/(apps|shard-sets)/brief.* status of 404")
    cluster.call("PUT", to("apps", "brief"), {})
    cluster.call("PUT", to("shard-sets", "brief"), {"workers": "brief", "apps": ["cart"]})
    for page, path in (("shards", "shard-sets"), ("apps", "apps")):
        browser.open(cluster.base("1"), page, "brief")
        assert "opens automatically" not in browser.text()
        cluster.call("DELETE", to(path, "brief"))
        browser.until("the page waits for it", lambda: "opens automatically" in browser.text())


def test_the_history_of_an_instance_shows_that_it_started_in_maintenance(cluster: Cluster, browser: Browser) -> None:
    cluster.register("left", "left-1")
    cluster.call("PUT", to("apps", "left", "instances", "left-1", "override"), {"state": "maintenance", "reason": "an old disk"})
    cluster.call("DELETE", to("apps", "left", "instances", "left-1"))
    again = cluster.register("left", "left-1")
    browser.open(cluster.base("1"), "apps", "left", "left-1")
    history = {row[-1]: row[1:3] for row in browser.rows("History of left-1")}
    change, details = history[str(again["revision"])]
    assert change == "joined" and "maintenance" in details, history


def test_an_ipv6_address_has_brackets_before_its_port(cluster: Cluster, browser: Browser) -> None:
    cluster.register("newer", "newer-1", ip="fd00::1")
    browser.open(cluster.base("1"), "events", query="?app=newer&kind=instance")
    assert "at [fd00::1]:8080" in browser.rows("Events")[0][4]
    browser.open(cluster.base("1"), "apps", "newer", "newer-1")
    assert browser.stats()["Address"] == "[fd00::1]:8080"
