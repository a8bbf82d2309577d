"""Emulates machines on one network, each with its own addresses, name, /etc, /opt and /var/lib. Requires root."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from cluster import TIMEOUT, wait_until
from conftest import Processes

PREPARE = """
    mount -t tmpfs none "$0"
    for directory in /etc /opt /var/lib; do
        mkdir -p "$0/upper$directory" "$0/work$directory"
        mount -t overlay none -o "lowerdir=$directory,upperdir=$0/upper$directory,workdir=$0/work$directory" "$directory"
    done
    mkdir "$0/bin" && ln -s "$ROSTER" "$0/bin/roster"
    ip link set lo up
    hostname "$1"
    exec sleep infinity
"""


class Machine:
    def __init__(self, processes: Processes, name: str) -> None:
        self.name, self._processes, self.home = name, processes, processes.directory / name
        self.home.mkdir()
        self.pid = processes.start("unshare", "--net", "--mount", "--uts", "sh", "-ec", PREPARE, self.home, name).pid
        wait_until(f"{name} is there", lambda: Path(f"/proc/{self.pid}/comm").read_text() == "sleep\n")

    def _shell(self, script: str) -> list[str]:
        # The test host's proxies are not reachable from this network namespace.
        environment = ["env", "no_proxy=*", "NO_PROXY=*", f"PATH={self.home}/bin:{os.environ['PATH']}"]
        enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts"]
        return [*enter, *environment, "bash", "-e", "-o", "pipefail", "-c", f"cd {self.home}\n{script}"]

    def start(self, script: str) -> subprocess.Popen[bytes]:
        return self._processes.start(*self._shell(script))

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self._shell(script), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT)

    def run(self, script: str) -> str:
        """Runs a script, which must succeed, and returns its output."""
        done = self.attempt(script)
        assert done.returncode == 0, f"on {self.name}: {script}\n{done.stdout}"
        return done.stdout

    def until_succeeds(self, script: str, timeout: float = TIMEOUT) -> None:
        try:
            wait_until("it succeeds", lambda: self.attempt(script).returncode == 0, timeout)
        except AssertionError:
            self.run(script)

    def path(self, path: str) -> Path:
        """Translates a path on this machine into the path under which the test can access it."""
        return Path(f"/proc/{self.pid}/root{self.home / path}")

    def write(self, path: str, text: str) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).unlink(missing_ok=True)
        self.path(path).write_text(text)


def connect(processes: Processes, addresses: dict[str, str]) -> list[Machine]:
    """Creates machines with these names and addresses. They can reach each other as NAME.example."""
    switch, machines = Machine(processes, "switch"), [Machine(processes, name) for name in addresses]
    switch.run("ip link add name bridge up type bridge")
    for machine, ip in zip(machines, addresses.values()):
        switch.run(f"ip link add name to-{machine.name} up master bridge type veth peer name eth0 netns {machine.pid}")
        machine.run(f"ip address add {ip}/24 dev eth0 && ip link set eth0 up")
        machine.write("/etc/hosts", "127.0.0.1 localhost\n" + "".join(f"{ip} {name}.example {name}\n" for name, ip in addresses.items()))
        machine.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
    return machines
