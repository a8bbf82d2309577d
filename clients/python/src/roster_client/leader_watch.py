"""Follows the leader of an election."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Iterator, Optional

from .errors import RosterError
from .watch import new_subscriber_id

if TYPE_CHECKING:
    from .client import Client

_log = logging.getLogger(__name__)


class LeaderWatch:
    """An iterator that yields the value that an election's leader publishes, first the current one
    and then each new one. It yields ``None`` if there is no leader. A value that lasts only briefly
    may be skipped.

    It leaves a node that is silent for 2 s. Only one thread may iterate, but any thread may
    :meth:`close` it. Iterating raises the same errors as a :class:`Watch`."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name
        self._watch = client.watch(election=name, subscriber=new_subscriber_id())
        self._values = self._changed_values()

    def __iter__(self) -> LeaderWatch:
        return self

    def __next__(self) -> Optional[str]:
        return next(self._values)

    def close(self) -> None:
        """Ends the iteration, even if another thread waits for the next value."""
        self._watch.close()

    def _changed_values(self) -> Iterator[Optional[str]]:
        is_first = True
        last: Optional[str] = None
        is_outdated = False
        for event in self._watch:
            if event.event in ("put", "delete", "initial-state-end"):
                is_outdated = True
            if not is_outdated or event.listed or event.more:
                continue
            try:
                value = self._read()
            except RosterError as error:
                if not error.retryable:
                    self.close()
                    raise
                # The next bookmark causes another attempt.
                _log.warning("the leader of election %s may be outdated: %s", self._name, error)
                continue
            is_outdated = False
            if is_first or value != last:
                is_first = False
                last = value
                yield value

    def _read(self) -> Optional[str]:
        try:
            election = self._client.get_election(self._name)
        except RosterError as error:
            if error.code == "unknown-election":
                return None
            raise
        return None if election.leader is None else election.value
