"""A script that writes to a file under a lock. ``test_failures.py`` runs several of them at once.

Arguments: endpoints, name of the lock, file, number of writes. Under the lock it reads the file
twice with a pause in between, fails if the file has changed, and appends its fencing token."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import tooz
from tooz import coordination


def main() -> None:
    endpoints, name, file, times = sys.argv[1:]
    coordinator = coordination.get_coordinator(f"roster://{endpoints}/?timeout=5", b"process")
    coordinator.start(start_heart=True)
    lock = coordinator.get_lock(name.encode())
    done = 0
    while done < int(times):
        try:
            if not lock.acquire(timeout=5):
                continue
        except tooz.ToozError:
            # The cluster may have no leader at the moment.
            time.sleep(0.05)
            continue
        if write(Path(file), lock.fencing_token):  # type: ignore[attr-defined]
            done += 1
        try:
            lock.release()
        except tooz.ToozError:
            time.sleep(0.05)
    coordinator.stop()


def write(file: Path, fencing_token: int) -> bool:
    before = file.read_text()
    time.sleep(0.005)
    if file.read_text() != before:
        sys.exit(
            f"another process wrote while this one held the lock (fencing token {fencing_token})"
        )
    with file.open("a") as lines:
        lines.write(f"{fencing_token}\n")
    return True


main()
