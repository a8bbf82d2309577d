"""Nomad, which registers the services of its jobs, judges deployments by their checks, and renders templates."""

from __future__ import annotations

import json
import sys
import threading
from collections import Counter
from collections.abc import Iterator

import pytest

from cluster import free_ports, wait_until
from conftest import Agent, Site
from processes import fetch

WEB = """
job "web" {
  update {
    min_healthy_time  = "2s"
    healthy_deadline  = "30s"
    progress_deadline = "35s"
    auto_revert       = true
  }
  group "web" {
    count = 2
    network {
      port "http" {}
    }
    task "server" {
      driver         = "raw_exec"
      shutdown_delay = "3s"
      config {
        command = "PYTHON"
        args    = ["-m", "http.server", "--bind=127.0.0.1", "--directory=local", "${NOMAD_PORT_http}"]
      }
      template {
        destination = "local/version"
        data        = "VERSION"
      }
      service {
        name = "web"
        port = "http"
        check {
          type     = "http"
          path     = "/version"
          interval = "1s"
          timeout  = "2s"
        }
        check {
          name     = "script"
          type     = "script"
          command  = "/bin/sh"
          args     = ["-c", "exit EXIT_CODE"]
          interval = "1s"
          timeout  = "2s"
        }
      }
    }
  }
}
"""

READER = """
job "reader" {
  group "reader" {
    task "reader" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
      template {
        destination = "local/rendered"
        change_mode = "noop"
        data        = "{{ len (service \\"web\\") }} servers, timeout {{ keyOrDefault \\"web/timeout\\" \\"default\\" }}"
      }
    }
  }
}
"""


class Nomad:
    def __init__(self, site: Site, agent: Agent) -> None:
        self._site = site
        http, rpc, serf = free_ports(3)
        self.url = f"http://127.0.0.1:{http}"
        settings = site.file("nomad.json", json.dumps({
            "data_dir": str(site.directory / "nomad"),
            "ports": {"http": http, "rpc": rpc, "serf": serf},
            "consul": {"address": agent.address},
            "client": {"cpu_total_compute": 4000, "options": {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"}},
            "disable_update_check": True,
        }))  # fmt: skip
        self.process = site.start("nomad", "agent", "-dev", "-log-level=info", f"-config={settings}")
        wait_until("Nomad has a client", lambda: '"Status":"ready"' in fetch(f"{self.url}/v1/nodes"))

    def run(self, job: str, succeeds: bool = True) -> str:
        """Deploys a job, and waits for the end of the deployment."""
        return self._site.run("nomad", "job", "run", f"-address={self.url}", self._site.file("job.hcl", job), succeeds=succeeds)

    def deployments(self) -> list[str]:
        return [each["Status"] for each in sorted(json.loads(fetch(f"{self.url}/v1/job/web/deployments")), key=lambda it: it["JobVersion"])]


@pytest.fixture
def nomad(site: Site, agent: Agent) -> Iterator[Nomad]:
    nomad = Nomad(site, agent)
    yield nomad
    # In development mode, Nomad stops its tasks when it exits.
    nomad.process.terminate()
    nomad.process.wait()


def web(version: str, exit_code: int = 0) -> str:
    return WEB.replace("PYTHON", sys.executable).replace("VERSION", version).replace("EXIT_CODE", str(exit_code))


def versions(agent: Agent) -> list[str]:
    """Calls each instance that is passing. A failed call gives an empty string."""
    return [fetch(f"http://127.0.0.1:{entry['Service']['Port']}/version") for entry in agent.get("health/service/web?passing")]


def test_a_rolling_update_loses_no_call_and_a_broken_release_is_reverted(site: Site, nomad: Nomad) -> None:
    caller = Agent(site, "caller")
    nomad.run(web("1"))
    done, seen = threading.Event(), Counter[str]()

    def call() -> None:
        while not done.wait(0.1):
            seen.update(versions(caller) or ["no instance"])

    threading.Thread(target=call, daemon=True).start()
    nomad.run(web("2"))
    assert versions(caller) == ["2", "2"]

    # The exit code 1 is a warning.
    nomad.run(web("3", exit_code=1), succeeds=False)
    wait_until("the release is reverted", lambda: nomad.deployments() == ["successful", "successful", "failed", "successful"])
    done.set()
    assert seen.keys() == {"1", "2"}, seen


def test_a_template_follows_services_and_keys(site: Site, agent: Agent, nomad: Nomad) -> None:
    def until_rendered(text: str) -> None:
        wait_until(text, lambda: [file.read_text() for file in site.directory.glob("nomad/alloc/*/reader/local/rendered")] == [text])

    nomad.run(READER)
    until_rendered("0 servers, timeout default")
    nomad.run(web("1"))
    until_rendered("2 servers, timeout default")
    site.run("consul", "kv", "put", f"-http-addr={agent.address}", "web/timeout", "30s")
    until_rendered("2 servers, timeout 30s")
