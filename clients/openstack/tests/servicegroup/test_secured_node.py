"""Tests Nova's ServiceGroup driver against a real node with TLS and tokens."""

from __future__ import annotations

from pathlib import Path

import pytest
from secured_node import ROSTER, SecuredNode

from .cluster import wait_until
from .conftest import Nova, service

pytest.importorskip("nova", reason="nova is not installed")


@pytest.mark.skipif(not ROSTER, reason="ROSTER_BINARY is not set")
def test_services_stay_up_with_the_next_token(tmp_path: Path) -> None:
    from roster_openstack.servicegroup.driver import ServiceGroupUnavailable

    file = tmp_path / "token"
    with SecuredNode(tmp_path) as node:
        node.write_token(file, "nova", "join nova.*")
        nova = Nova(node, tmp_path, options=f"ca_file = {node.ca_file}\ntoken_file = {file}\n")
        first, second = service(), service()
        try:
            nova.driver.join("a", "compute", first)
            wait_until(lambda: nova.is_up("a"), "the first service")
            node.write_token(file, "nova", "join nova.*")
            nova.driver.join("b", "compute", second)
            wait_until(lambda: nova.is_up("b"), "the second service")

            node.revoke_token("nova")
            first.tg.run()
            assert first.model_disconnected

            def state(host: str) -> str:
                try:
                    return "up" if nova.is_up(host) else "down"
                except ServiceGroupUnavailable:
                    return "unknown"

            wait_until(lambda: state("b") == "unknown", "the local copy to become stale")
            # The revocation has ended both instances. A service joins again with its next report.
            node.write_token(file, "nova", "join nova.*")
            second.tg.run()
            wait_until(lambda: (state("a"), state("b")) == ("down", "up"), "a confirmed copy")
        finally:
            nova.close()
