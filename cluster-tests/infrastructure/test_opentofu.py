"""OpenTofu with its state in Roster, and with the provider for Consul."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

from cluster import wait_until
from conftest import Agent, Site

RESOURCES = """
resource "consul_node" "db" {
  name    = "rds"
  address = "db.example"
  meta    = { external-node = "true" }
}

resource "consul_service" "plain" {
  name = "cache"
  node = consul_node.db.name
  port = 6379
  tags = ["primary"]
}

resource "consul_service" "checked" {
  name = "db"
  node = consul_node.db.name
  port = 5432
  meta = { engine = "postgres" }
  check {
    check_id = "service:db"
    name     = "reachable"
    status   = "passing"
    tcp      = "db.example:5432"
    interval = "30s"
    timeout  = "1s"
  }
}

resource "consul_keys" "settings" {
  key {
    path   = "pay/timeout"
    value  = "30s"
    delete = true
  }
}
"""


def prepare(site: Site, agent: Agent, resources: str) -> list[str]:
    """Initializes a configuration whose state is in Roster. Returns the command that runs OpenTofu."""
    [provider] = Path(os.environ["PROVIDERS"]).rglob("terraform-provider-consul_v*")
    site.file("tofurc", f'provider_installation {{\n filesystem_mirror {{ path = "{provider.parents[5]}" }}\n}}')
    site.file("main.tf", f"""
        terraform {{
          backend "consul" {{
            address = "{agent.address}"
            path    = "state/main"
          }}
          required_providers {{
            consul = {{ source = "{"/".join(provider.parts[-6:-3])}" }}
          }}
        }}
        provider "consul" {{ address = "{agent.address}" }}
        {resources}
    """)  # fmt: skip
    tofu = ["env", "TF_CLI_CONFIG_FILE=tofurc", "TF_CLI_ARGS=-no-color", "tofu"]
    site.run(*tofu, "init")
    return tofu


def test_a_second_plan_has_no_changes(site: Site, agent: Agent) -> None:
    tofu = prepare(site, agent, RESOURCES)
    site.run(*tofu, "apply", "-auto-approve")
    assert [check["CheckID"] for check in agent.get("health/checks/db?consistent")] == ["service:db"]
    assert "No changes" in site.run(*tofu, "plan", "-detailed-exitcode")
    site.run(*tofu, "destroy", "-auto-approve")
    assert (agent.get("catalog/node/rds?consistent"), agent.get("kv/pay/timeout")) == (None, None)


def test_a_state_is_locked_and_may_be_larger_than_a_value(site: Site, agent: Agent) -> None:
    site.file("large", secrets.token_hex(400_000))
    tofu = prepare(site, agent, """
        resource "terraform_data" "slow" {
          input = sensitive(file("large"))
          provisioner "local-exec" { command = "touch started; until [ -e finish ]; do sleep 0.1; done" }
        }
    """)  # fmt: skip
    apply = site.start(*tofu, "apply", "-auto-approve")
    wait_until("the first run has the lock", (site.directory / "started").exists)
    assert "Error acquiring the state lock" in site.run(*tofu, "plan", succeeds=False)
    site.file("finish", "")
    assert apply.wait() == 0
    assert len(agent.get("kv/state/main?keys")) > 2
    assert "No changes" in site.run(*tofu, "plan", "-detailed-exitcode")
