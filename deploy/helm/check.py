"""Checks what the Helm chart renders, and uses it to run real nodes, an agent, Prometheus and a load balancer.

deploy/check runs this. Its argument is a temporary directory.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
import urllib.request
from pathlib import Path

import yaml

from cluster import end_with_parent, free_ports, wait_until

CHART = Path(__file__).with_name("roster")
ROSTER = os.environ["ROSTER"]
OUTSIDE = "127.0.0.77"
EVERYTHING = (
    "backup.enabled=true,agents.enabled=true,agents.dnsApps={*},agents.xdsApps={pay-*},serviceMonitor.enabled=true,"
    f"external.enabled=true,external.sourceRanges={{192.0.2.0/24}},tls.extraNames={{roster.corp.example,{OUTSIDE}}},"
    "podAnnotations.of=node,agents.podAnnotations.of=agent,backup.podAnnotations.of=backup"
)


def run(*command, **environment):
    return subprocess.run(command, capture_output=True, text=True, timeout=60, env={**os.environ, **environment})


def output(*command, **environment):
    result = run(*command, **environment)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout


def helm(values):
    return "helm", "template", "roster", CHART, "--namespace=ns", f"--set={EVERYTHING}", f"--set={values}"


def render(values="replicas=3"):
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(output(*helm(values))) if one}


def pods(chart):
    return {
        "node": chart["StatefulSet/roster"]["spec"]["template"],
        "agent": chart["DaemonSet/roster-agent"]["spec"]["template"],
        "backup": chart["CronJob/roster-backup"]["spec"]["jobTemplate"]["spec"]["template"],
    }


def wrong_values_are_rejected():
    for values, message in {
        "replica=5": "'replica' not allowed",
        "agents.dnsApp=pay": "'dnsApp' not allowed",
        "agents.dnsApps=null,agents.xdsApps=null": "agents.dnsApps or agents.xdsApps",
        "settings.max_state=1": "'max_state' not allowed",
        "tls.enabled=no": "'/tls/enabled': got string, want boolean",
        "podAnnotations.a=1": "'/podAnnotations/a': got number, want string",
        "tls.secretName=own": "tls.trustSecretName",
        "tls.secretName=own,tls.trustSecretName=own": "tls.trustSecretName",
        "tls.enabled=false": "external.enabled needs tls.enabled",
        "external.sourceRanges=null": "external.sourceRanges",
        "tls.extraNames=null": "tls.extraNames",
    }.items():
        result = run(*helm(values))
        assert result.returncode and message in result.stderr, f"{values}: {result.stderr or 'accepted'}"


def the_schema_has_the_settings_of_a_node():
    kinds = {bool: "boolean", int: "integer", str: "string"}
    lines = re.findall(r"^#?([a-z_]+) = (.*)", (CHART / "../../roster.toml").read_text(), re.MULTILINE)
    set_by_chart = "node_id data_dir certs cluster join listen peer_listen advertise_api advertise_peer".split()
    wanted = {key: {"type": kinds[type(yaml.safe_load(value))]} for key, value in lines if key not in set_by_chart}
    in_schema = json.loads((CHART / "values.schema.json").read_text())["properties"]["settings"]["properties"]
    different = {key: wanted.get(key) for key in wanted.keys() | in_schema.keys() if wanted.get(key) != in_schema.get(key)}
    assert not different, f"values.schema.json differs from roster.toml, which has {different}"


def only_nodes_get_their_key():
    custom = render("tls.secretName=own,tls.trustSecretName=own-trust")
    for chart, key, trust in (render(), "roster-certs", "roster-trust"), (custom, "own", "own-trust"):
        users = {secret: {name for name, one in chart.items() if f'"{secret}"' in json.dumps(one)} for secret in (key, trust)}
        assert users[key] - {"Certificate/roster"} == {"StatefulSet/roster"}, users
        assert users[trust] >= {"DaemonSet/roster-agent", "CronJob/roster-backup", "ServiceMonitor/roster"}, users
    chart = render("tls.issuerRef.name=ours")
    trust, nodes = chart["Certificate/roster-trust"]["spec"], chart["Certificate/roster"]["spec"]
    assert trust["issuerRef"] == nodes["issuerRef"] and trust["secretName"] == "roster-trust", trust
    assert all(name.endswith(".invalid") for name in trust["dnsNames"]) and "client auth" not in trust["usages"], trust


def pods_have_their_annotations():
    for component, pod in pods(render()).items():
        assert pod["metadata"]["annotations"] == {"of": component}, pod["metadata"]


def network_policies_admit_the_right_sources():
    def admitted(chart, policy, component):
        """Returns the sources for each port of a pod."""
        spec, pod = chart[f"NetworkPolicy/{policy}"]["spec"], pods(chart)[component]
        assert spec["podSelector"]["matchLabels"] == pod["metadata"]["labels"]
        sources = {(port["name"], port.get("protocol", "TCP")): [] for port in pod["spec"]["containers"][0]["ports"]}
        for rule in spec["ingress"]:
            for port in rule["ports"]:
                sources[port["port"], port.get("protocol", "TCP")] += rule.get("from", ["all"])
        return {name: each for (name, _), each in sources.items()}

    chart, outside = render(), {"ipBlock": {"cidr": "192.0.2.0/24"}}
    clients = {"namespaceSelector": {"matchLabels": {"roster-clients": "true"}}}
    assert admitted(chart, "roster-agent", "agent") == {"dns": ["all"], "dns-tcp": ["all"], "xds": [clients], "metrics": [clients]}
    assert admitted(render("agents.dnsApps=null"), "roster-agent", "agent") == {"xds": [clients], "metrics": [clients]}
    nodes = admitted(chart, "roster", "node")
    assert outside in nodes["api"] and clients in nodes["api"] and len(nodes["peer"]) == 1, nodes
    assert outside not in admitted(render("external.enabled=false"), "roster", "node")["api"]


def start(*command, **environment):
    process = subprocess.Popen(command, env={**os.environ, **environment}, preexec_fn=end_with_parent)
    running.callback(process.wait)
    running.callback(process.kill)


def start_nodes(chart):
    """Starts nodes with the chart's settings and names. Their advertised addresses are unreachable, as they are from outside Kubernetes."""
    certificate = chart["Certificate/roster"]["spec"]
    assert certificate["ipAddresses"] == [OUTSIDE] and OUTSIDE not in certificate["dnsNames"], certificate
    output(ROSTER, "cert", "create", "certs", "0=" + ",".join(certificate["dnsNames"] + certificate["ipAddresses"]))
    apis, peers = ([f"127.0.0.1:{port}" for port in free_ports(3)] for _ in range(2))
    settings = {one["name"]: one["value"] for one in pods(chart)["node"]["spec"]["containers"][0]["env"] if "value" in one}
    for node, (api, peer) in enumerate(zip(apis, peers)):
        start(
            ROSTER, "serve", f"--node-id={node}", f"--data-dir=node-{node}", "--certs=certs/0", "--log=warn", "--election-timeout=1s",
            f"--listen={api}", f"--peer-listen={peer}", f"--advertise-peer={peer}", f"--join={peers[0]}",
            "--cluster=" + ",".join(f"{number}={address}" for number, address in enumerate(peers)),
            **{name: value.replace("$(POD)", f"roster-{node}") for name, value in settings.items()},
        )  # fmt: skip
    for node in range(3):
        wait_until(f"node {node} is ready", lambda: run(ROSTER, "health", ROSTER_DATA_DIR=f"node-{node}").returncode == 0)
    output(ROSTER, "token", "create", "ops", "--grant=admin *", "--out=ops", ROSTER_DATA_DIR="node-0")
    output(ROSTER, "token", "create", "prometheus", "--out=roster-prometheus", ROSTER_DATA_DIR="node-0")
    return apis


def a_client_outside_needs_one_address(chart, apis):
    """HAProxy stands in for the Kubernetes service: it forwards connections to the nodes that are ready."""
    [port] = free_ports(1)
    ready = pods(chart)["node"]["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"]
    servers = "".join(f"server {node} {api} check check-ssl verify none inter 500ms\n" for node, api in enumerate(apis))
    Path("haproxy.cfg").write_text(
        f"listen nodes\nbind {OUTSIDE}:{port}\ntimeout connect 5s\ntimeout client 1m\ntimeout server 1m\noption httpchk GET {ready}\n{servers}"
    )
    start("haproxy", "-f", "haproxy.cfg")
    client = {"ROSTER_ENDPOINT": f"https://{OUTSIDE}:{port}", "ROSTER_CA_FILE": "certs/ca.crt", "ROSTER_TOKEN_FILE": "ops"}
    wait_until("the load balancer listens", lambda: run(ROSTER, "whoami", **client).returncode == 0)
    output(ROSTER, "instance", "register", "pay", "a", "--ip=10.0.0.1", "--port=80", "--ttl=1h", **client)
    output(ROSTER, "cluster", "show", **client)
    output(ROSTER, "backup", "backups", **client)
    assert "10.0.0.1" in output(
        "curl", "--silent", "--show-error", "--fail", "--noproxy", "*", "--cacert", "certs/ca.crt", "--oauth2-bearer", Path("ops").read_text().strip(),
        "--resolve", f"roster.corp.example:{port}:{OUTSIDE}", f"https://roster.corp.example:{port}/v1/apps/pay/instances",
    )  # fmt: skip
    return client


def prometheus_scrapes_nodes_and_agents(chart, apis, client):
    """Converts the ServiceMonitors to scrape jobs, as the Prometheus Operator does."""
    metrics, web = (f"127.0.0.1:{port}" for port in free_ports(2))
    arguments = pods(render("agents.dnsApps=null"))["agent"]["spec"]["containers"][0]["args"]
    names_and_apps = [it for it in arguments if it.startswith(("--dns-zone", "--xds-app"))]
    start(ROSTER, "agent", "--no-listen", "--data-dir=agent", "--xds=127.0.0.1:0", *names_and_apps, f"--metrics-listen={metrics}", **client)
    files = {("roster-trust", "ca.crt"): "certs/ca.crt", ("roster-prometheus", "token"): "roster-prometheus"}
    names = {"action": "action", "replacement": "replacement", "targetLabel": "target_label", "sourceLabels": "source_labels"}
    jobs = []
    for name, addresses in ("roster", apis), ("roster-agent", [metrics]):
        [endpoint] = chart[f"ServiceMonitor/{name}"]["spec"]["endpoints"]
        job = {
            "job_name": f"serviceMonitor/{name}",
            "scheme": endpoint.get("scheme", "http"),
            "static_configs": [{"targets": [it], "labels": {"__meta_kubernetes_pod_name": f"{name}-{at}"}} for at, it in enumerate(addresses)],
            "relabel_configs": [{names[key]: value for key, value in rule.items()} for rule in endpoint["relabelings"]],
        }
        if tls := endpoint.get("tlsConfig"):
            job["tls_config"] = {"server_name": tls["serverName"], "ca_file": files[tls["ca"]["secret"]["name"], tls["ca"]["secret"]["key"]]}
        if token := endpoint.get("authorization", {}).get("credentials"):
            job["authorization"] = {"credentials_file": files[token["name"], token["key"]]}
        jobs.append(job)
    Path("prometheus.yml").write_text(yaml.safe_dump({"global": {"scrape_interval": "1s"}, "scrape_configs": jobs}))
    start("prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=prometheus", f"--web.listen-address={web}", "--log.level=warn")

    def scraped():
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{web}/api/v1/targets", timeout=10) as response:
            targets = json.load(response)["data"]["activeTargets"]
            return all(one["health"] == "up" for one in targets) and [one["labels"] for one in targets]

    found = sorted((one["cluster"], one["job"], one["instance"]) for one in wait_until("all targets are up", scraped))
    assert found == [("ns/roster", "roster", f"roster-{node}") for node in range(3)] + [("ns/roster", "roster-agents", "roster-agent-0")], found


os.chdir(sys.argv[1])
wrong_values_are_rejected()
the_schema_has_the_settings_of_a_node()
only_nodes_get_their_key()
pods_have_their_annotations()
network_policies_admit_the_right_sources()
with contextlib.ExitStack() as running:
    chart = render()
    apis = start_nodes(chart)
    prometheus_scrapes_nodes_and_agents(chart, apis, a_client_outside_needs_one_address(chart, apis))
