"""Features that only the Go client has."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from cluster import Cluster, wait_until
from conftest import Processes, endpoints


def test_a_watcher_gets_each_leader_once(cluster: Cluster, processes: Processes) -> None:
    watcher, one, other = (processes.driver("go", endpoints(cluster)) for _ in range(3))
    assert watcher.ask("watch-leader boss last") == "false"
    one.ask("lead boss one")
    assert watcher.reply() == "true one"
    other.begin("lead boss other")
    wait_until("the other one is a candidate", lambda: cluster.get("/v1/elections/boss")["waiting"] == 1)
    one.do("release")
    assert watcher.reply() == "true other"
    other.reply()
    other.do("release")
    assert watcher.reply() == "false"
    one.ask("lead boss last")
    assert watcher.reply() == "ok"


def test_a_drain_waits_until_a_borrowed_list_is_given_back(cluster: Cluster, processes: Processes) -> None:
    service = processes.driver("go", endpoints(cluster)).do("register pay a 80")
    caller = processes.driver("go", endpoints(cluster)).do("subscribe pay")
    wait_until("all nodes know their subscribers", lambda: not cluster.get("/v1/apps/pay/subscribers")["unresponsive_nodes"])
    caller.do("borrow")
    assert service.ask("drain 1") == "false 1"
    caller.do("call-ended")
    assert service.ask("drain 30") == "true 0"


def test_a_stranger_gets_both_modules_from_a_new_home(tmp_path: Path) -> None:
    root, home, stranger = Path(__file__).parents[2], tmp_path / "home", tmp_path / "stranger"
    module = "github.com/Some-One/roster/clients/go"
    downloads = subprocess.check_output(["go", "env", "GOMODCACHE"], text=True).strip() + "/cache/download"
    settings = {
        # Go fetches our modules with git, and takes the others from what run-tests has downloaded.
        "GOPRIVATE": module, "GOPROXY": f"file://{downloads}", "GOSUMDB": "off",
        "GOMODCACHE": str(tmp_path / "modules"), "GOFLAGS": "-modcacherw", "GIT_CONFIG_GLOBAL": str(tmp_path / "git"),
    }  # fmt: skip
    (tmp_path / "git").write_text(f'[url "file://{home}"]\ninsteadOf = https://github.com/Some-One/roster\n[user]\nname = a\nemail = a@b\n')

    def run(directory: Path, commands: str) -> str:
        return subprocess.check_output(["sh", "-ec", commands], cwd=directory, env={**os.environ, **settings}, text=True)

    home.mkdir()
    run(root, f"git ls-files clients/go clients/java/pom.xml | xargs cp --parents --target-directory {home} crates/xtask/home")
    run(home, "git init --quiet; git add .; crates/xtask/home github.com/Some-One/roster; git commit --quiet --all --message Move")
    assert "<groupId>io.github.some-one</groupId>" in (home / "clients/java/pom.xml").read_text()
    version = run(home, "go mod edit -json clients/go/grpc/go.mod")
    [version] = [it["Version"] for it in json.loads(version)["Require"] if it["Path"] == module]
    run(home, f"git tag clients/go/{version}; git tag clients/go/grpc/{version}")

    stranger.mkdir()
    run(stranger, f"go mod init stranger; go get {module}/grpc@{version}")
    assert module in run(stranger, f"go list -deps {module}/grpc").split()
