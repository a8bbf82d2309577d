"""Takes a screenshot of each page, from a cluster with sample data."""

from __future__ import annotations

import contextlib
import io
import random
import signal
import sys
import tempfile
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from PIL import Image

from browser import Browser, running_browser
from cluster import Cluster, Json, running_cluster, to, wait_until

# A fixed seed, so that the sample data is always the same.
CHANCE = random.Random(7)

ZONES = ("eu-1a", "eu-1b", "eu-1c")
TTL = "15s"

# For each app: its number of instances, and the versions that they run.
APPS: dict[str, tuple[int, tuple[str, ...]]] = {
    "accounts": (12, ("5.2.0",)),
    "assets": (8, ("1.9.3",)),
    "cache": (8, ("7.2.4",)),
    "cart": (14, ("2.8.1", "2.9.0")),
    "checkout": (16, ("3.14.2", "3.15.0")),
    "fetchers": (6, ("0.9.0",)),
    "gateway": (10, ("4.0.7",)),
    "inventory": (14, ("2.3.0", "2.3.1")),
    "notifications": (9, ("1.4.0",)),
    "payments": (20, ("6.1.0", "6.1.1")),
    "pricing": (12, ("2.0.5",)),
    "recommendations": (9, ("0.31.0", "0.32.0")),
    "search": (14, ("8.6.0",)),
}

# Apps whose instances are the shards of the sample shard set. `pricing` gets extra instances to make 60 shards.
SHARDS_OF = ["checkout", "payments", "pricing", "recommendations"]
MISSING_SHARDS = 60 - sum(APPS[app][0] for app in SHARDS_OF)

# For each kind of host: how many there are, and the apps that their agents register.
HOSTS = {"batch": (2, ("exports", "invoices", "mailer")), "db": (3, ("pgbouncer", "postgres")), "web": (7, ("images", "nginx", "storefront"))}

# For each app: the apps that it subscribes to.
SUBSCRIPTIONS = {
    "gateway": ("cart", "checkout", "search"), "checkout": ("payments", "inventory", "pricing"), "cart": ("pricing", "cache"),
    "search": ("cache",), "payments": ("postgres",), "inventory": ("postgres",),
}  # fmt: skip

# Screenshots are reduced to this many of their most frequent colours, to keep the files small.
COLOURS = 256


def sample_instances() -> list[Json]:
    items = []
    for network, (app, (count, versions)) in enumerate(APPS.items(), start=10):
        count += MISSING_SHARDS if app == "pricing" else 0
        for number in range(count):
            zone = ZONES[number % len(ZONES)]
            version = versions[0 if number < 0.7 * count else -1]
            items.append({
                "app": app, "id": f"{app}-{number + 1:02}", "ip": f"10.20.{network}.{number + 11}", "port": 8080,
                "hostname": f"{app}-{number + 1:02}.{zone}.example.net", "zone": zone, "version": version, "ttl": TTL,
                "weight": 1 if app == "fetchers" else CHANCE.choice((1, 1, 1, 2)), "metadata": {"build": str(CHANCE.randint(4700, 4999))},
            })  # fmt: skip
    return items


@contextlib.contextmanager
def heartbeats(cluster: Cluster, items: list[Json]) -> Iterator[None]:
    """Sends heartbeats for all instances, a fraction at a time, so that the charts show steady traffic."""
    stopped = threading.Event()

    def send() -> None:
        batch = 0
        while not stopped.wait(0.1):
            for item in items[batch % 20 :: 20]:
                cluster.call("PUT", to("apps", item["app"], "instances", item["id"], "heartbeat"))
            batch += 1

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield
    finally:
        stopped.set()
        sender.join()


def fill(cluster: Cluster, items: list[Json]) -> None:
    # Register the workers before the shards, so that no shard has to move to a worker that joins later.
    cluster.register_all([item for item in items if item["app"] == "fetchers"])
    scaling = {"shards_per_worker": 10, "min": 2, "max": 12, "cooldown": "1m"}
    cluster.call("PUT", to("shard-sets", "poll"), {"workers": "fetchers", "apps": SHARDS_OF, "copies": 1, "scaling": scaling})
    cluster.register_all(items)
    cluster.call("PUT", to("apps", "cache", "ring"), {"seed": 42, "replicas": 2})
    overrides = [
        ("payments", "payments-07", "draining", "rolling out 6.1.1"),
        ("payments", "payments-12", "draining", "rolling out 6.1.1"),
        ("search", "search-03", "maintenance", "a new disk, ticket 4711"),
        ("inventory", "inventory-09", "maintenance", "rack r9 gets new switches"),
        ("checkout", "checkout-02", "draining", "rolling out 3.15.0"),
    ]
    for app, instance, state, reason in overrides:
        cluster.call("PUT", to("apps", app, "instances", instance, "override"), {"state": state, "reason": reason})
    session = cluster.call("POST", "/v1/sessions", {"ttl": "1h", "name": "nightly"})["session"]
    cluster.call("POST", to("locks", "nightly-backup", "acquire"), {"session": session, "owner": "backup-1", "mode": "exclusive"})
    rules = [{"resource": "POST /pay", "count": 200}]
    cluster.call("PUT", to("apps", "payments", "documents", "flow-rules"), {"rules": rules})
    cluster.register("search", "search-15", ip="10.20.22.40", ttl="1s", zone="eu-1b", version="8.6.0")
    wait_until("one instance expired", lambda: cluster.get("/v1/events?app=search&kind=instance&limit=1")["events"][0]["event"] == "delete")
    cluster.call("PATCH", to("apps", "payments", "instances", "payments-05"), {"weight": 3})
    cluster.call("DELETE", to("apps", "notifications", "instances", "notifications-09"))
    wait_until("the shards are assigned", lambda: counts(cluster)["assigned"] == 60 and counts(cluster)["pending"] == 0)


def start_hosts(cluster: Cluster, directory: str) -> None:
    """Starts an agent for each host. One host has failing checks, one is drained, and one is lost."""
    failing = [
        {"name": name, "interval": "1s", "command": ["sh", "-c", f"echo {output}; test ! -e {directory}/broken"]}
        for name, output in (("replication", "340 s behind"), ("disk", "97 % in use"))
    ]
    for network, (kind, (count, apps)) in enumerate(HOSTS.items(), start=1):
        for number in range(count):
            host = f"{kind}-{number + 1:02}"
            services = [{"name": app, "port": 8080 + at, "check": failing if (host, app) == ("db-03", "postgres") else []} for at, app in enumerate(apps)]
            is_lost = host == "web-07"
            options = (f"--ip=10.30.{network}.{number + 11}", f"--zone={ZONES[number % len(ZONES)]}", f"--ttl={'3s' if is_lost else TTL}")
            agent = cluster.start_agent(host, services, *options)
            if is_lost:
                agent.kill()
    postgres = to("apps", "postgres", "instances", "postgres@db-03")
    wait_until("the checks pass", lambda: cluster.get(postgres)["state"] == "up")
    Path(directory, "broken").touch()
    # An agent updates the health detail of an unhealthy instance only once a minute.
    wait_until("both checks fail", lambda: "; " in cluster.get(postgres).get("health", {}).get("detail", ""), timeout=120)
    cluster.call("PUT", to("hosts", "web-04", "drain") + "?force=true", {"reason": "a new kernel"})
    wait_until("the host is lost", lambda: all(each["host"] != "web-07" for each in cluster.get("/v1/hosts")["hosts"]))


@contextlib.contextmanager
def subscribers(cluster: Cluster) -> Iterator[None]:
    http = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.ExitStack() as watches:
        for subscriber, watched in SUBSCRIPTIONS.items():
            for number in range(CHANCE.randint(2, 6)):
                query = f"subscriber={subscriber}-{number + 1:02}&subscriber_app={subscriber}&app=" + "&app=".join(watched)
                watches.enter_context(http.open(f"{cluster.base('1')}/v1/watch?{query}"))
        yield


def counts(cluster: Cluster) -> dict[str, int]:
    return cluster.get(to("shard-sets", "poll"))["counts"]


def take(browser: Browser, directory: Path, name: str) -> None:
    # Wait until the highlights of recent changes have faded.
    browser.until("all animations have ended", lambda: browser.run("return document.getAnimations().length === 0"))
    picture = Image.open(io.BytesIO(browser.driver.get_screenshot_as_png())).convert("RGB")
    counted = sorted(picture.getcolors(picture.width * picture.height), reverse=True)[:COLOURS]
    palette = Image.new("P", (1, 1))
    palette.putpalette([part for _, colour in counted for part in colour])
    picture.quantize(palette=palette, dither=Image.Dither.NONE).save(directory / f"{name}.png", optimize=True)
    print(f"{name}.png: {(directory / f'{name}.png').stat().st_size // 1000} kB")


def main(directory: Path) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory.mkdir(parents=True, exist_ok=True)
    items = sample_instances()
    with running_cluster() as cluster, running_browser() as browser, tempfile.TemporaryDirectory() as scratch:
        fill(cluster, items)
        with heartbeats(cluster, [item for item in items if item["id"] != "notifications-09"]):
            start_hosts(cluster, scratch)
            browser.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {"width": 1280, "height": 800, "deviceScaleFactor": 1, "mobile": False})
            base = cluster.base("1")
            browser.open(base)
            browser.run("localStorage.setItem('roster-theme', 'light'); document.documentElement.dataset.theme = 'light'")
            browser.until("the chart has a line", lambda: browser.run(
                "return (document.querySelector('.spark path')?.getAttribute('d').split('L').length ?? 0) > 8"))
            take(browser, directory, "overview")
            browser.open(base, "apps")
            take(browser, directory, "apps")
            browser.open(base, "apps", "payments")
            take(browser, directory, "app")
            browser.open(base, "apps", "payments", "payments-07")
            take(browser, directory, "instance")
            browser.open(base, "hosts")
            take(browser, directory, "hosts")
            browser.open(base, "hosts", "db-03")
            take(browser, directory, "host")
            with subscribers(cluster):
                browser.open(base, "subscribers")
                take(browser, directory, "dependencies")
            browser.open(base, "ring", "cache")
            browser.find("main input[type=search]").send_keys("customer-1207")
            browser.until("the owner is shown", lambda: "Owned by" in browser.text(".found"))
            take(browser, directory, "ring")
            browser.open(base, "shards", "poll")
            take(browser, directory, "shards")
            browser.open(base, "events")
            take(browser, directory, "events")
            browser.open(base, "cluster")
            browser.until("the states were compared", lambda: browser.stats()["State hashes"].startswith("equal"))
            take(browser, directory, "cluster")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
