"""Keeps a forked child from using the connections, sessions and mutexes of its parent.

Each object detects a fork by comparing process ids when it is next used. This module does not use
``os.register_at_fork``, because its hooks miss servers that fork in C, such as uwsgi. The hooks
would also run in children that only start another command.

Under eventlet, the parent's threads may go on running in the child. So the loop of each thread
checks its :class:`Process`, too."""

from __future__ import annotations

import os
import threading
from typing import Callable, Dict, Generic, Optional, TypeVar

T = TypeVar("T")


class Process:
    """Remembers the current process id, so that a later fork can be detected."""

    def __init__(self) -> None:
        self._id = os.getpid()

    @property
    def is_current(self) -> bool:
        """False in a forked child."""
        return self._id == os.getpid()


class _Slot(Generic[T]):
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.value: Optional[T] = None


class PerProcess(Generic[T]):
    """A lazily created value of which each process has its own copy. It is thread-safe."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._slots: Dict[int, _Slot[T]] = {}

    def get(self) -> T:
        """Returns the value of this process. The first call in a process creates it; if that fails,
        the next call tries again."""
        value = self.existing()
        if value is not None:
            return value
        process = os.getpid()
        # `setdefault` is atomic. A mutex would not do: it may have been locked during the fork.
        slot = self._slots.setdefault(process, _Slot())
        self._slots = {process: slot}
        with slot.lock:
            if slot.value is None:
                slot.value = self._create()
            return slot.value

    def existing(self) -> Optional[T]:
        """Returns the current process's copy of the value, or ``None`` if that copy has not been
        created yet."""
        slot = self._slots.get(os.getpid())
        return None if slot is None else slot.value
