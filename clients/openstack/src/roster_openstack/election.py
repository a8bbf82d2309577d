"""The elections of a coordinator. Each group has one election, with the name of the group."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Dict, Optional, Set

from roster_client import Call, Client, ElectionView, NotFound, StaleFencingToken, models, path
from roster_client.transport import json_body

from .encoding import Ids, decode, encode
from .session import Session
from .watched_groups import WatchedGroups


@dataclass
class Candidacy:
    """This coordinator's place in one election, either as the leader or waiting in the queue."""

    session: Session
    fencing_token: Optional[int]
    """The fencing token if this coordinator is the leader; ``None`` while it waits."""
    notified: bool = False
    """True if the application's election callbacks have been told that this coordinator was
    elected."""


class Elections:
    """The elections in which this coordinator is a candidate. The coordinator waits in each
    election's queue and becomes the leader when it reaches the front. It learns that it is the
    leader in the next ``run_watchers`` call."""

    def __init__(self, client: Client, ids: Ids, member: bytes) -> None:
        self._client = client
        self._ids = ids
        self._value = encode(member)
        self._candidacies: Dict[bytes, Candidacy] = {}

    def groups(self) -> Set[bytes]:
        """Returns the groups in whose elections this coordinator is a candidate."""
        return set(self._candidacies)

    def campaign(
        self, group: bytes, session: Session, watched: WatchedGroups, timeout: Optional[float]
    ) -> Optional[int]:
        """Makes this coordinator a candidate in a group's election, unless it is one already.
        Returns the fencing token if this coordinator is the leader and the application's election
        callbacks have not been notified yet. Otherwise returns ``None``. ``timeout`` limits each
        HTTP call, in seconds."""
        candidacy = self._candidacies.get(group)
        if candidacy is not None and candidacy.session is not session:
            candidacy = None
        elif candidacy is not None and group in watched.changed_elections:
            candidacy = self._refresh(group, candidacy, timeout)
        if candidacy is None:
            candidacy = self._join(group, session, watched, timeout)
        watched.changed_elections.discard(group)
        return None if candidacy.notified else candidacy.fencing_token

    def mark_notified(self, group: bytes, fencing_token: int) -> None:
        """Records that the application has been notified of winning the group's election.
        ``fencing_token`` identifies the leadership term that the notification was for."""
        candidacy = self._candidacies.get(group)
        if candidacy is not None and candidacy.fencing_token == fencing_token:
            candidacy.notified = True

    def stand_down(self, group: bytes, session: Session) -> bool:
        """Resigns as the leader of a group. Returns false if this coordinator is not the group's
        leader."""
        view = self._view(group)
        if view is None or view.leader != session.number or view.fencing_token is None:
            return False
        try:
            self._client.resign(self._name(group), fencing_token=view.fencing_token)
            resigned = True
        except StaleFencingToken:
            resigned = False
        # If `resign` raises another error, this coordinator may still lead. The candidacy then
        # stays, so that the application is not told a second time that it was elected.
        self._candidacies.pop(group, None)
        return resigned

    def withdraw(self, group: bytes) -> None:
        """Leaves the queue of an election, unless this coordinator has become the leader in the
        meantime. Safe to retry after a failure."""
        candidacy = self._candidacies.get(group)
        if candidacy is None:
            return
        view = self._view(group)
        if view is not None and view.leader == candidacy.session.number:
            return
        try:
            self._client.resign(self._name(group), session=candidacy.session.id)
        except (NotFound, StaleFencingToken):
            pass
        self._candidacies.pop(group)

    def leader(self, group: bytes) -> Optional[bytes]:
        """Returns the id of the member that leads a group, if there is one."""
        view = self._view(group)
        return None if view is None or view.leader is None else decode(view.value)

    def _join(
        self, group: bytes, session: Session, watched: WatchedGroups, timeout: Optional[float]
    ) -> Candidacy:
        call = Call(
            "POST",
            self._target(group) + "/campaign",
            body=json_body({"session": session.id, "value": self._value}),
            headers={"Content-Type": "application/json"},
            timeout=timeout,
        )
        campaigned = models.parse(self._client.send(call), models.parse_campaigned)
        # All watched groups and elections are polled together, from one revision. Move that
        # revision back if necessary, so that the next poll reports every change of this election
        # after the campaign.
        watched.include_changes_after(campaigned.revision)
        candidacy = Candidacy(session, campaigned.fencing_token)
        self._candidacies[group] = candidacy
        return candidacy

    def _refresh(
        self, group: bytes, candidacy: Candidacy, timeout: Optional[float]
    ) -> Optional[Candidacy]:
        """Updates a candidacy after its election has changed. Returns ``None`` if the candidacy has
        ended."""
        view = self._view(group, timeout)
        if view is None:
            return None
        own_session = candidacy.session.number
        if view.leader == own_session:
            if view.fencing_token != candidacy.fencing_token:
                candidacy.fencing_token, candidacy.notified = view.fencing_token, False
            return candidacy
        listed = any(candidate.session == own_session for candidate in view.candidates)
        if candidacy.fencing_token is None and (listed or view.waiting > len(view.candidates)):
            return candidacy
        return None

    def _view(self, group: bytes, timeout: Optional[float] = None) -> Optional[ElectionView]:
        try:
            response = self._client.send(Call("GET", self._target(group), timeout=timeout))
        except NotFound:
            return None
        return models.parse(response, models.parse_election)

    def _target(self, group: bytes) -> str:
        return path("v1", "elections", self._name(group))

    def _name(self, group: bytes) -> str:
        return self._ids.group(group)
