"""Coordinators on a real node with TLS and tokens."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import tooz
from secured_node import ROSTER, SecuredNode
from tooz import coordination


@pytest.mark.skipif(not ROSTER, reason="ROSTER_BINARY is not set")
def test_coordinators_continue_with_the_next_token(tmp_path: Path) -> None:
    file = tmp_path / "token"
    with SecuredNode(tmp_path) as node:
        node.write_token(file, "cloud-1", "operate cloud-1/*")
        address = node.endpoints[0]
        url = f"roster://{address}/?namespace=cloud-1/&ca_file={node.ca_file}&token_file={file}"
        first, second = (coordination.get_coordinator(url, member) for member in (b"a", b"b"))
        first.start()
        second.start()
        try:
            joined: Any = []
            ignore: Any = lambda _: None
            first.join_group_create(b"group")
            first.watch_join_group(b"group", joined.append)
            first.watch_elected_as_leader(b"group", ignore)
            lock = first.get_lock(b"lock")
            assert lock.acquire()

            node.write_token(file, "cloud-1", "operate cloud-1/*")
            second.join_group(b"group").get()
            first.run_watchers()
            assert [event.member_id for event in joined] == [b"b"]
            assert second.get_leader(b"group").get() == b"a"
            assert list(first.get_groups().get()) == [b"group"]
            assert lock.is_still_owner() and first.stand_down_group_leader(b"group")

            # A revocation, unlike a rotation, ends the token's sessions, and with them its locks.
            node.revoke_token("cloud-1")
            with pytest.raises(tooz.ToozError, match="token is not valid.*token_file"):
                first.heartbeat()
            node.write_token(file, "cloud-1", "operate cloud-1/*")
            first.heartbeat()
            assert not lock.is_still_owner()
            assert first.get_members(b"group").get() == {b"a"}
        finally:
            first.stop()
            second.stop()
        with pytest.raises(tooz.ToozError, match="add ca_file= or tls=true"):
            coordination.get_coordinator(f"roster://{address}/", b"a").start()
