"""The file in which all workers of a test record the shards that they start and stop."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from cluster import wait_until


class Journal:
    def __init__(self, directory: Path) -> None:
        self.path = directory / "journal"
        self.path.touch()

    def died(self, worker: str) -> None:
        """Records that the process of a worker has exited."""
        with open(self.path, "a") as file:
            file.write(f"died {worker} - 0\n")

    def obstacle(self, shard: str) -> Path:
        """Returns the file that makes the stop of a shard hang while it exists."""
        return self.path.with_name(f"journal.{shard}")

    def loading(self) -> Path:
        """Returns the file that makes the preparation of all shards hang while it exists."""
        return self.path.with_name("journal.loading")

    def hanging(self) -> list[str]:
        """Returns the shards whose stop has hung on an `obstacle` file."""
        return [line.split()[2] for line in self.path.read_text().split("\n")[:-1] if line.startswith("hangs")]

    def loads(self) -> list[str]:
        """Returns the shards whose preparation has hung on the `loading` file."""
        return [line.split()[2] for line in self.path.read_text().split("\n")[:-1] if line.startswith("loads")]

    def holders(self) -> dict[str, str]:
        """Returns the current worker of each shard. Fails if a shard ever had two workers, or its fencing token decreased."""
        holders: dict[str, str] = {}
        last: dict[str, tuple[int, str]] = {}
        for line in self.path.read_text().split("\n")[:-1]:
            what, worker, shard, token = line.split()
            if what == "died":
                holders = {shard: holder for shard, holder in holders.items() if holder != worker}
            elif what == "stop":
                assert holders.pop(shard) == worker, line
            elif what == "start":
                assert shard not in holders, f"{line}, while {holders[shard]} works on it"
                # A worker whose heartbeats have failed for a while may resume with the same token.
                assert int(token) > last.get(shard, (0, ""))[0] or (int(token), worker) == last[shard], line
                holders[shard], last[shard] = worker, (int(token), worker)
        return holders

    def until_shared(self, shards: int, workers: list[str]) -> None:
        def is_even() -> bool:
            loads = Counter(self.holders().values())
            return loads.total() == shards and set(loads) == set(workers) and max(loads.values()) - min(loads.values()) <= 1

        wait_until(f"{workers} share {shards} shards", is_even)
