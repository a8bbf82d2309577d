"""The changes of one day. Each day uses new names, and leaves as many live objects as it has found."""

import base64
import json
import random
import signal
import socket
import struct
from collections import deque
from dataclasses import dataclass, field

from cluster import CONSUL_PORT, DNS_PORT, Client, Cluster, Failure, Process, until

HOSTS, NEW_HOSTS = 20, 10
APPS, INSTANCES_PER_HOST = 100, 20
# Large records fill the Raft log with little CPU time, so that the run sees several snapshots. They also make a leak
# of records stand out from the noise of the allocator.
METADATA_BYTES = 5500
PREVIEWS, PREVIEW_INSTANCES = HOSTS, 3
QUERIED_PREVIEWS = 7
CALLED_APPS = ["app-0", "app-1"]
LOCKS = 12
JOB_TOKENS, JOB_TOKEN_DAYS = 3, 7
AGENTS, SERVICES_PER_AGENT = 3, 2
# An app is deleted 72 hours after its last instance has left.
EMPTY_APP_DAYS = 3


@dataclass
class Host:
    """A host without a process. It opens a session and registers its instances as an agent does."""

    name: str
    address: str
    token: str
    session: str
    instances: list[dict[str, str]] = field(default_factory=list)


def previews(day: int) -> list[str]:
    return [f"preview-{day:04}-{number}" for number in range(PREVIEWS)]


def resolves(port: int, name: str) -> bool:
    """Returns whether an agent's DNS server has an address for `name`."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in f"{name}.roster.".split("."))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(5)
        udp.sendto(struct.pack(">6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack(">2H", 1, 1), ("127.0.0.1", port))
        return udp.recv(2048)[6:8] != b"\0\0"


class Workload:
    def __init__(self, cluster: Cluster):
        self.cluster = cluster
        self.admin = cluster.admin
        self.day = 0

        self.shared_token = cluster.create_token("fleet")
        self.hosts = deque(self.add_host(number) for number in range(HOSTS))
        self.agents: list[Process] = []
        for number in range(AGENTS):
            self.agents.append(cluster.start_agent(f"agent-{number + 1}", number))
            cluster.stack.callback(self.agents[-1].stop)
        for agent in self.agents:
            agent.wait_until_ready()

    def run_day(self, day: int) -> None:
        self.day = day
        self.check_that_time_has_passed()
        self.replace_hosts()
        self.roll_out()
        self.use_locks_and_tokens()
        self.query_a_follower()
        self.wait_for_eviction()
        self.replace_services_of_agents()
        self.query_agents()
        self.run_short_lived_agent()

    def wait_for_eviction(self) -> None:
        """Waits until the agents have evicted yesterday's names.

        A jump of the clock looks like an outage to an agent, and it evicts nothing until its watch is current again.
        """

        def has_evicted(agent: Process) -> bool:
            return b"\nroster_agent_cache_apps 0\n" in agent.client.call("GET", "/metrics")

        for agent in self.agents:
            until(f"{agent.name} has evicted unused names", lambda: has_evicted(agent), pause=0.1)

    def check_that_time_has_passed(self) -> None:
        """A jump of the clocks counts only if the leader survives it. Otherwise nothing would expire."""
        emptied = self.day - EMPTY_APP_DAYS - 1
        if emptied > 1 and self.admin.status(f"/v1/apps/{previews(emptied - 1)[0]}") != 404:
            raise Failure(f"an app that has been empty since day {emptied} still exists on day {self.day}")

    def add_host(self, number: int) -> Host:
        """Half of the hosts have their own token. The others share one, which keeps their records after they have left."""
        name = f"host-{self.day:04}-{number}"
        address = f"127.{1 + self.day // 256}.{self.day % 256}.{1 + number}"
        token = self.cluster.create_token(name) if number % 2 else self.shared_token
        body = {"ttl": "1h", "host": {"name": name, "address": address}}
        return Host(name, address, token, json.loads(self.admin.call("POST", "/v1/sessions", body, token))["session"])

    def replace_hosts(self) -> None:
        for number in range(NEW_HOSTS):
            old = self.hosts.popleft()
            self.admin.call("DELETE", f"/v1/sessions/{old.session}", token=old.token)
            if old.token != self.shared_token:
                self.admin.call("DELETE", f"/v1/tokens/{old.name}")
            self.hosts.append(self.add_host(HOSTS + number))

    def roll_out(self) -> None:
        """Replaces all instances, and with them the preview apps."""
        for position, host in enumerate(self.hosts):
            apps = [f"app-{(position * INSTANCES_PER_HOST + it) % APPS}" for it in range(INSTANCES_PER_HOST)]
            apps += [previews(self.day)[(position + it) % PREVIEWS] for it in range(PREVIEW_INSTANCES)]
            items = [{"op": "deregister", **instance} for instance in host.instances]
            host.instances = [{"app": app, "id": f"{app}-{self.day:04}@{host.name}"} for app in apps]
            metadata = {"build": base64.b64encode(random.randbytes(METADATA_BYTES * 3 // 4)).decode()}
            record = {"op": "register", "ip": host.address, "session": host.session, "metadata": metadata}
            items += [{**record, **instance, "port": 8000 + number} for number, instance in enumerate(host.instances)]
            response = self.admin.call("POST", "/v1/instances:batch", {"items": items}, host.token)
            if errors := [result for result in json.loads(response)["results"] if "code" in json.dumps(result)]:
                raise Failure(f"the rollout on {host.name} failed: {errors[0]}")

    def use_locks_and_tokens(self) -> None:
        """Jobs take locks with tokens that expire. Half of the locks are released, and the others end with the session."""
        for job in range(JOB_TOKENS):
            token = self.cluster.create_token(f"job-{self.day:04}-{job}", expires="1h")
            session = json.loads(self.admin.call("POST", "/v1/sessions", {"ttl": "1h"}, token))["session"]
            for number in range(LOCKS // JOB_TOKENS):
                lock = f"/v1/locks/lock-{self.day:04}-{job}-{number}"
                self.admin.call("POST", f"{lock}/acquire", {"session": session}, token)
                if number % 2:
                    self.admin.call("POST", f"{lock}/release", {"session": session}, token)
            campaign = {"session": session, "value": "127.0.0.1:80"}
            self.admin.call("POST", f"/v1/elections/election-{self.day:04}-{job}/campaign", campaign, token)
            self.admin.call("DELETE", f"/v1/sessions/{session}", token=token)
            # The cluster keeps an expired token until it is revoked.
            if self.day > JOB_TOKEN_DAYS:
                self.admin.call("DELETE", f"/v1/tokens/job-{self.day - JOB_TOKEN_DAYS:04}-{job}")

    def replace_services_of_agents(self) -> None:
        """Each new service ends a blocking query at the next agent."""
        for number, agent in enumerate(self.agents):
            caller = Client(CONSUL_PORT + (number + 1) % AGENTS)
            for service in range(SERVICES_PER_AGENT):
                name = f"local-{self.day:04}-{number}-{service}"
                caller.get(f"/v1/health/service/{name}")
                index = caller.response.headers["x-consul-index"]
                caller.send("GET", f"/v1/health/service/{name}?index={index}&wait=20s")
                check = {"TTL": "24h", "Status": "passing"}
                agent.client.call("PUT", "/v1/agent/service/register", {"Name": name, "Port": 9000 + service, "Check": check})
                if not json.loads(caller.receive()):
                    raise Failure(f"a blocking query did not return the new service {name}")
                if self.day > 1:
                    agent.client.call("PUT", f"/v1/agent/service/deregister/local-{self.day - 1:04}-{number}-{service}")
            caller.close()

    def query_agents(self) -> None:
        for number, agent in enumerate(self.agents):
            apps = previews(self.day)[number::AGENTS]
            names = [f"{app}.service" for app in apps + CALLED_APPS]
            for name in [*names, f"{self.hosts[-1].name}.node"]:
                until(f"{agent.name} resolves {name}", lambda: resolves(DNS_PORT + number, name))
            if resolves(DNS_PORT + number, f"unknown-{self.day:04}.service"):
                raise Failure(f"{agent.name} resolves an unknown app")
            for app in apps:
                agent.client.get(f"/v1/health/service/{app}?passing")
            agent.client.get("/v1/catalog/services")
            for host in list(self.hosts)[-3:]:
                agent.client.call("GET", f"/v1/health/node/{host.name}")

    def query_a_follower(self) -> None:
        """Asks for new apps in each format, because a node caches lists per app and format.

        The leader gets the writes and this node the reads. So if only one of them grows, that narrows down the cause.
        """
        client = self.cluster.nodes[1].client
        for app in previews(self.day)[:QUERIED_PREVIEWS]:
            if len(client.get(f"/v1/apps/{app}/instances")["instances"]) != PREVIEW_INSTANCES:
                raise Failure(f"the instances of {app} are not listed")
            client.call("GET", f"/v1/health/service/{app}")
            client.call("GET", f"/v1/health/checks/{app}")
            client.call("GET", f"/v1/prometheus/targets?app={app}")
        app = previews(self.day)[0]
        for path in ["/v1/apps", "/v1/hosts", "/v1/catalog/services", f"/v1/events?app={app}"]:
            client.call("GET", path)

        # This subscriber disconnects without deleting its subscription.
        client.send("GET", f"/v1/watch?app={app}&subscriber=caller-{self.day:04}&subscriber_app={app}")
        with client.connection.getresponse() as watch:
            if not any(b"initial-state-end" in line for line in watch):
                raise Failure(f"the watch of {app} ended before its initial state")
        client.close()

    def run_short_lived_agent(self) -> None:
        """Runs a real agent on a new host. It is stopped on even days, and killed on odd days."""
        host = f"visitor-{self.day:04}"
        agent = self.cluster.start_agent(host, AGENTS)
        try:
            agent.wait_until_ready()
            agent.client.call("PUT", "/v1/agent/service/register", {"Name": host, "Port": 80})
            until(f"{host} resolves its service", lambda: resolves(DNS_PORT + AGENTS, f"{host}.service"))
        finally:
            agent.stop(signal.SIGKILL if self.day % 2 else signal.SIGINT)
        self.admin.call("DELETE", f"/v1/tokens/{host}")
