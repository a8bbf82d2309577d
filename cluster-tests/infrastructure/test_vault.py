"""Two Vault servers that keep their data and their HA lock in Roster."""

from __future__ import annotations

import json

from cluster import free_ports, wait_until
from conftest import Agent, Site
from processes import fetch


class Vault:
    def __init__(self, site: Site, name: str) -> None:
        self._site = site
        self.agent = Agent(site, name)
        port, cluster_port = free_ports(2)
        self.url = f"http://127.0.0.1:{port}"
        settings = site.file(f"{name}.hcl", f"""
            storage "consul" {{ address = "{self.agent.address}" }}
            listener "tcp" {{
              address = "127.0.0.1:{port}"
              cluster_address = "127.0.0.1:{cluster_port}"
              tls_disable = true
            }}
            api_addr = "{self.url}"
            cluster_addr = "https://127.0.0.1:{cluster_port}"
            disable_mlock = true
        """)  # fmt: skip
        self.process = site.start("vault", "server", f"-config={settings}")
        wait_until("Vault listens", lambda: fetch(f"{self.url}/v1/sys/seal-status"))

    def run(self, *arguments: str, token: str = "") -> str:
        return self._site.run("env", f"VAULT_ADDR={self.url}", f"VAULT_TOKEN={token}", "vault", *arguments)

    def active_since(self) -> str | None:
        leader = json.loads(fetch(f"{self.url}/v1/sys/leader") or "{}")
        return leader["active_time"] if leader.get("is_self") else None


def test_the_active_server_stays_until_it_dies_and_the_standby_has_its_secrets(site: Site) -> None:
    one, two = Vault(site, "one"), Vault(site, "two")
    secrets = json.loads(one.run("operator", "init", "-key-shares=1", "-key-threshold=1", "-format=json"))
    key, token = secrets["unseal_keys_b64"][0], secrets["root_token"]
    one.run("operator", "unseal", key)
    wait_until("the first server is active", lambda: fetch(f"{one.url}/v1/sys/health"))
    two.run("operator", "unseal", key)
    one.run("secrets", "enable", "-path=team", "kv", token=token)
    one.run("kv", "put", "team/db", "password=sesame", token=token)

    since = one.active_since()
    site.disturb_leader(20)
    assert since and (one.active_since(), two.active_since()) == (since, None)

    one.process.kill()
    wait_until("the standby takes over", lambda: fetch(f"{two.url}/v1/sys/health"))
    assert two.run("kv", "get", "-field=password", "team/db", token=token) == "sesame"
    active = "health/service/vault?tag=active&passing"
    wait_until("the catalogue has it", lambda: [entry["Node"]["Node"] for entry in two.agent.get(active) or []] == ["two"])
