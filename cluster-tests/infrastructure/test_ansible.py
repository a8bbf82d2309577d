"""The modules for Consul in Ansible's collection community.general."""

from __future__ import annotations

import json
import sys

from conftest import Agent, Site


def play(site: Site, agent: Agent, *tasks: tuple[str, dict[str, object]]) -> str:
    """Runs modules with their arguments on this machine, and returns the output."""
    steps = [{f"community.general.{module}": {"host": "127.0.0.1", "port": agent.port, **arguments}} for module, arguments in tasks]
    site.file("play.json", json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": steps}]))
    interpreter = f"ansible_python_interpreter={sys.executable}"
    return site.run("env", "LC_ALL=C.UTF-8", f"HOME={site.directory}", "ansible-playbook", "-e", interpreter, "play.json")


def test_a_check_of_the_host_a_service_and_a_key(site: Site, agent: Agent) -> None:
    settings = ("consul_kv", {"key": "pay/timeout", "value": "30s"})
    service = ("consul_agent_service", {"name": "pay", "id": "pay", "service_port": 80})
    play(site, agent, settings, service, ("consul_agent_check", {"name": "disk", "id": "disk", "ttl": "1h"}))
    [entry] = agent.get("health/service/pay?consistent")
    assert {check["CheckID"]: check["Status"] for check in entry["Checks"]} == {"serfHealth": "passing", "disk": "critical"}
    assert "changed=0" in play(site, agent, settings, service)
