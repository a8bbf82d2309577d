"""Sends the same generated calls to Eureka's own server and to Roster, and fails if their responses differ in a way that
docs/guides/discovery/eureka.md does not list. The arguments are the address of a new node, and a seed.
"""

import contextlib
import difflib
import http.client
import json
import random
import subprocess
import sys
import time
from urllib.parse import quote, urlencode
from xml.etree import ElementTree
from xml.sax.saxutils import escape

from cluster import end_with_parent, free_ports, wait_until

CALLS = 1500
STATUSES = ["UP", "DOWN", "STARTING", "OUT_OF_SERVICE", "UNKNOWN"]
APPS = ["PAY", "CART"]
# The ids of an app's instances: an `instanceId`, an id from Amazon, and a host name.
NAMES = ["host-1:{}:8080", "i-{}", "{}.example"]
VIPS = ["pay", "PAY", "cart", "shop"]

# Fields whose values differ, as the docs say. They must still be there, with the same type.
OWN_VALUES = {
    "versions__delta",
    "actionType",
    "lastUpdatedTimestamp",
    "registrationTimestamp",
    "lastRenewalTimestamp",
    "serviceUpTimestamp",
}


class Calls:
    """Generates calls as (method, path, body). Few names and times are used, so that the calls often affect the same instance."""

    def __init__(self, seed):
        self.random = random.Random(seed)

    def maybe(self, **fields):
        return {name: value for name, value in fields.items() if self.random.random() < 0.6}

    def status(self):
        return self.random.choice(STATUSES + ["UP"] * 3)

    def time(self):
        return self.random.randint(1, 6) * 1000

    def metadata(self):
        values = ["1", "eu west", "a&b=<c>", "größe"]
        return self.maybe(**{key: self.random.choice(values) for key in ["zone", "management.port", "build_id"]})

    def record(self, app, name):
        pick = self.random.choice
        record = {
            "app": pick([app, app, app.lower()]),
            "hostName": "host-1",
            "ipAddr": pick(["10.0.0.1", "10.0.0.2"]),
            "port": {"$": pick([8080, "8081"]), "@enabled": pick(["true", True])},
            "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
            "lastDirtyTimestamp": pick([str, int])(self.time()),
            "status": self.status(),
        }
        record |= self.maybe(
            vipAddress=pick(VIPS + ["pay,shop"]),
            secureVipAddress=pick(VIPS + ["cart,shop"]),
            securePort={"$": pick([443, 8443]), "@enabled": pick(["true", "false"])},
            leaseInfo=self.maybe(durationInSecs=pick([0, -1, 600]), renewalIntervalInSecs=pick([0, 5])),
            metadata=self.metadata(),
            homePageUrl="http://host-1:8080/",
            statusPageUrl="http://host-1:8080/info",
            healthCheckUrl="http://host-1:8080/health?a=1&b=2",
            secureHealthCheckUrl="https://host-1/health",
            appGroupName="SHOP",
            asgName="shop-v1",
            countryId=1,
        )
        if record.get("securePort", {}).get("@enabled") == "true":
            record["port"]["@enabled"] = pick(["true", "false"])
        if self.random.random() < 0.2:
            record[pick(["overriddenstatus", "overriddenStatus"])] = pick(["UNKNOWN", "UNKNOWN", "OUT_OF_SERVICE"])
        if name.startswith("i-"):
            metadata = {"instance-id": name, "availability-zone": "eu-west-1a"}
            record["dataCenterInfo"] = {"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon", "metadata": metadata}
        elif name.endswith(".example"):
            record["hostName"] = name
        else:
            record["instanceId"] = name
        return record

    def next(self):
        pick = self.random.choice
        app = pick(APPS)
        name = pick(NAMES).format(app.lower())
        of_app = f"apps/{pick([app, app.lower()])}"
        path = f"{of_app}/{quote(name, safe=pick(['', ':']))}"

        def query(**parameters):
            return "?" + urlencode(parameters | self.maybe(lastDirtyTimestamp=self.time()))

        record = self.record(app, name)
        faulty = record | pick([{"app": "OTHER"}, {"ipAddr": ""}])
        return pick(
            [("POST", of_app, record)] * 5
            + [("PUT", path + query(**self.maybe(status=self.status(), overriddenstatus=self.status())), None)] * 3
            + [("PUT", f"{path}/status{query(value=self.status())}", None)] * 2
            + [("DELETE", f"{path}/status{query(**self.maybe(value=self.status()))}", None)] * 2
            + [("DELETE", path, None)] * 2
            + [
                ("POST", of_app, faulty),
                ("PUT", f"{path}/metadata?{urlencode(self.metadata())}", None),
                ("GET", pick(["apps", "apps/", "apps?regions="]), None),
                ("GET", of_app, None),
                ("GET", path, None),
                ("GET", f"instances/{name}", None),
                ("GET", f"vips/{pick(VIPS)}", None),
                ("GET", f"svips/{pick(VIPS)}", None),
            ]
        )


def as_xml(name, value):
    name = {"overriddenStatus": "overriddenstatus"}.get(name, name).replace("_", "__")
    if not isinstance(value, dict):
        return f"<{name}>{escape(str(value))}</{name}>"
    attributes = "".join(f' {key[1:]}="{str(v).lower() if v is True else v}"' for key, v in value.items() if key[0] == "@")
    children = "".join(str(v) if key == "$" else as_xml(key, v) for key, v in value.items() if key[0] != "@")
    return f"<{name}{attributes}>{children}</{name}>"


def from_xml(element):
    value = {f"@{name}": text for name, text in element.attrib.items()}
    for child in element:
        if child.tag in ("application", "instance"):
            value.setdefault(child.tag, []).append(from_xml(child))
        else:
            value[child.tag] = from_xml(child)
    text = (element.text or "").strip()
    return value | ({"$": text} if text else {}) if value or element.tag == "metadata" else text


def comparable(value, name=""):
    """Normalizes a response: removes list order, and the differences that the docs list."""
    if name in OWN_VALUES:
        return type(value).__name__
    if isinstance(value, list):
        return sorted((comparable(item) for item in value), key=lambda item: item.get("name") or item["instanceId"])
    if not isinstance(value, dict):
        return value
    if name == "metadata":
        value.pop("@class", None)
    if "hostName" in value:
        value.setdefault("instanceId", value["dataCenterInfo"].get("metadata", {}).get("instance-id", value["hostName"]))
    return {key: comparable(item, key) for key, item in value.items()}


def call(base, method, path, record=None, form="json"):
    """Returns the status of the response, and the type and content of a successful read."""
    port, prefix = base
    # A client that does not ask for a format gets XML.
    headers, body = {"Accept": "application/json"} if form == "json" else {}, None
    if record:
        headers["Content-Type"] = f"application/{form}"
        body = (json.dumps({"instance": record}) if form == "json" else as_xml("instance", record)).encode()
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request(method, prefix + path, body, headers)
        response = connection.getresponse()
        content = response.read()
    if method != "GET" or response.status != 200:
        return {"status": response.status}
    if response.headers.get_content_type() == "application/xml":
        root = ElementTree.fromstring(content)
        if root.tag == "instance" and root.findtext("status") in ("OUT_OF_SERVICE", "UNKNOWN"):
            root.find("status").text = "DOWN"
        return {"status": 200, "xml": comparable({root.tag: from_xml(root)})}
    return {"status": 200, response.headers.get_content_type(): comparable(json.loads(content))}


def after_delta(base):
    """Returns the hash in the delta, and the instances that a client with an empty list has after applying the delta."""
    port, prefix = base
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request("GET", prefix + "apps/delta", headers={"Accept": "application/json"})
        delta = json.load(connection.getresponse())["applications"]
    last = {}
    for app in delta["application"]:
        for info in app["instance"]:
            record = comparable(info)
            last[record["instanceId"]] = info["actionType"] != "DELETED" and record
    return {"hash": delta["apps__hashcode"], "instances": {name: record for name, record in last.items() if record}}


def require_equal(of_eureka, of_roster, what):
    if of_eureka != of_roster:
        lines = [json.dumps(response, indent=1, sort_keys=True).splitlines() for response in (of_eureka, of_roster)]
        difference = "\n".join(difflib.unified_diff(*lines, "Eureka", "Roster", lineterm=""))
        sys.exit(f"compare: the responses differ after these calls:\n{what}\n{difference}")


def compare(eureka_port, roster_port, seed):
    calls, eureka, done = Calls(seed), (eureka_port, "/eureka/"), []
    for _ in range(CALLS):
        method, path, record = calls.next()
        # A parameter that Eureka does not know, like the one jQuery adds to bypass caches.
        path += calls.random.choice(["", "", "&_=1" if "?" in path else "?_=1"]) if "/metadata" not in path else ""
        form = calls.random.choice(["json", "xml"])
        # Netflix's own packaging has this API at /eureka/v2/, and Spring's at /eureka/.
        roster = (roster_port, calls.random.choice(["/eureka/", "/eureka/v2/"]))
        done.append(f"{method} {roster[1]}{path} ({form}) {json.dumps(record) if record else ''}")
        # Reading the app after each write finds a difference at the call that causes it.
        reads = [("GET", "/".join(path.split("?")[0].split("/")[:2]), None)] if method != "GET" else []
        for one in [(method, path, record), *reads]:
            require_equal(call(eureka, *one, form), call(roster, *one, form), "\n".join(done[-10:]))
    # On a slow machine, early changes may have left the delta by now. So every instance changes once more.
    for app in APPS:
        for name in NAMES:
            for base in (eureka, roster):
                call(base, "PUT", f"apps/{app}/{name.format(app.lower())}/metadata?last=1")
    # Roster's delta may be two seconds old, and is incomplete until the node has written the changes to its history.
    deadline = time.monotonic() + 60
    while after_delta(roster) != after_delta(eureka) and time.monotonic() < deadline:
        time.sleep(0.5)
    require_equal(after_delta(eureka), after_delta(roster), "all, and GET apps/delta")
    print(f"compare: the responses to {len(done)} calls are the same")


def is_ready(eureka, port):
    if eureka.poll() is not None:
        sys.exit("compare: Eureka has exited")
    with contextlib.suppress(OSError, http.client.HTTPException):
        return call((port, "/eureka/"), "GET", "apps")["status"] == 200
    return False


def main(node, seed="1"):
    [port] = free_ports(1)
    settings = [
        f"--server.port={port}",
        "--server.address=127.0.0.1",
        "--logging.level.root=error",
        # One server without peers, whose lists show each change immediately, and whose instances do
        # not expire.
        "--eureka.instance.hostname=127.0.0.1",
        f"--eureka.client.service-url.defaultZone=http://127.0.0.1:{port}/eureka/",
        "--eureka.client.register-with-eureka=false",
        "--eureka.client.fetch-registry=false",
        "--eureka.server.use-read-only-response-cache=false",
        "--eureka.server.response-cache-auto-expiration-in-seconds=0",
        "--eureka.server.eviction-interval-timer-in-ms=86400000",
    ]
    java = ["java", "-Xmx300m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "demo.Server"]
    eureka = subprocess.Popen(java + settings, preexec_fn=end_with_parent)
    wait_until("Eureka responds", lambda: is_ready(eureka, port), 600)
    compare(port, int(node.rpartition(":")[2]), int(seed))


if __name__ == "__main__":
    main(*sys.argv[1:])
