"""Loads the directory consul.d into Consul's agent and into Roster's, and fails if their services or checks differ, including after a
change and SIGHUP. The argument is the address of a node.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import end_with_parent, free_ports, wait_until
from compare import PATIENCE, call

FIELDS = ["Service", "Address", "Port", "Tags", "Meta", "Weights", "TaggedAddresses", "EnableTagOverride"]


def seen(port):
    """Returns the fields of the services of an agent, and of their checks."""
    services, checks = (call(f"http://127.0.0.1:{port}", "GET", f"/v1/agent/{path}")[2] for path in ("services", "checks"))
    for service in services.values():
        # Consul adds the service's own address under these tags.
        for tag in ("lan_ipv4", "wan_ipv4"):
            (service.get("TaggedAddresses") or {}).pop(tag, None)
    found = {(id, field): service.get(field) or None for id, service in services.items() for field in FIELDS}
    for id, check in checks.items():
        if check["ServiceID"]:
            found[id, "ServiceID"], found[id, "Name"] = check["ServiceID"], check["Name"]
    return found


def compare(consul, roster, last):
    """Compares the agents once both have the check `last`, which Consul adds after all services."""

    def has_last(port):
        try:
            return (last, "Name") in seen(port)
        except OSError:
            return False

    wait_until(f"both have the check {last}", lambda: has_last(consul) and has_last(roster), PATIENCE)
    theirs, ours = seen(consul), seen(roster)
    keys = [key for key in sorted(theirs | ours) if theirs.get(key) != ours.get(key)]
    assert not keys, "\n".join(f"{key}\n  Consul: {theirs.get(key)!r}\n  Roster: {ours.get(key)!r}" for key in keys)


def main(node):
    work = Path(tempfile.mkdtemp())
    directory, log = work / "consul.d", work / "log"
    shutil.copytree(Path(__file__).with_name("consul.d"), directory)
    roster = [os.environ["ROSTER"], "agent", f"--file={directory}"]
    *listed, _ = subprocess.run([*roster, "--validate"], check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()
    assert f"{directory}/agent.hcl:2: `log_level` has no effect: only services and checks are read" in listed, listed

    theirs, ours, server, serf = free_ports(4)
    consul = [
        "consul", "agent", "-dev", "-bind=127.0.0.1", f"-config-dir={directory}", f"-http-port={theirs}", f"-server-port={server}",
        f"-serf-lan-port={serf}", "-serf-wan-port=-1", "-dns-port=-1", "-grpc-port=-1", "-hcl=disable_update_check=true",
    ]
    roster += [f"--endpoint={node}", "--hostname=files", f"--listen=127.0.0.1:{ours}"]
    with log.open("w") as errors:
        agents = [
            subprocess.Popen(consul, stdout=subprocess.DEVNULL, preexec_fn=end_with_parent),
            subprocess.Popen(roster, stderr=errors, preexec_fn=end_with_parent),
        ]
    compare(theirs, ours, "lag")

    (directory / "9-web.json").unlink()
    (directory / "new.hcl").write_text('check = { name = "new", service_id = "web", ttl = "1h" }\n')
    agents[1].send_signal(signal.SIGHUP)
    assert call(f"http://127.0.0.1:{theirs}", "PUT", "/v1/agent/reload")[0] == 200
    compare(theirs, ours, "new")

    logged = log.read_text()
    assert all(line in logged for line in listed) and logged.count("`log_level` has no effect") == 2, logged
    print("files: both agents have the same services and checks")


if __name__ == "__main__":
    main(*sys.argv[1:])
