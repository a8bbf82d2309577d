"""The session and the group memberships of a started tooz coordinator. If the session is lost,
this module opens another one and joins the groups again."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from dataclasses import dataclass, replace
from typing import Callable, Dict, Optional, Set, Tuple

import tooz
from tooz import coordination

from roster_client import Client, NotFound, Outcome, RosterError, StaleFencingToken, Unavailable

from .groups import Groups
from .session import CALL_SECONDS, Session

LOG = logging.getLogger(__name__)


@dataclass(frozen=True)
class Membership:
    """The data for joining a group again after a loss of the session."""

    payload: bytes
    """The member's serialized capabilities: tooz's term for the data that a member publishes."""
    creates_group: bool = False
    """True if the group must be created again if it is missing when the coordinator rejoins it."""


class CoordinatorState:
    """The session of a coordinator between its start and stop, the groups that it has joined, and
    the locks whose acquisition had an unknown outcome. Threads may share it. It belongs to one
    process, and opens its session when that is first needed.

    Methods raise both tooz's errors and :class:`RosterError`."""

    def __init__(
        self, client: Client, groups: Groups, member: bytes, open_session: Callable[[], Session]
    ) -> None:
        self.client = client
        self._groups = groups
        self._member = member
        self._open_session = open_session
        self._is_stopped = False
        # Guards all fields below. Code that also needs the driver's `_watch_lock` must take that
        # lock first.
        self._lock = threading.RLock()
        self._session: Optional[Session] = None
        self._memberships: Dict[bytes, Membership] = {}
        self._not_rejoined: Set[bytes] = set()
        # For each group, the number (incarnation) of this coordinator's latest registration in it.
        # A member with the same id but another number belongs to another process.
        self._incarnations: Dict[bytes, int] = {}
        # Changed without `_lock`, so that a caller that was interrupted need not wait for it.
        self._uncertain_locks: Set[Tuple[str, Session, str]] = set()

    # Session

    @property
    def is_stopped(self) -> bool:
        """True if the coordinator is stopping or has stopped."""
        return self._is_stopped

    def stop(self) -> None:
        """Marks the coordinator as stopping. No operation starts and no session is opened after
        this."""
        self._is_stopped = True

    def close(self, timeout: float) -> None:
        """Closes the session, and with it everything that belongs to it, within ``timeout``
        seconds."""
        with self._lock:
            session, self._memberships, self._uncertain_locks = self._session, {}, set()
        if session is not None:
            session.close(timeout)

    def session(self) -> Session:
        """Returns the current session. Raises :class:`ToozError` once :meth:`stop` was called."""
        if self._is_stopped:
            raise not_started()
        return self._session or self._first_session()

    def _first_session(self) -> Session:
        # Threads do not queue up behind one that waits for an unavailable cluster.
        if not self._lock.acquire(timeout=CALL_SECONDS):
            raise Unavailable("no node has opened a session in time", code="timeout")
        try:
            if self._is_stopped:
                raise not_started()
            self._session = self._session or self._open_session()
            return self._session
        finally:
            self._lock.release()

    def heartbeat(self) -> Session:
        """Renews the session and returns it. If it was lost, opens another one and joins the groups
        again."""
        session = self.session()
        try:
            session.renew()
        except NotFound as error:
            if error.code != "unknown-session":
                raise
            session = self._replace_session(session)
        try:
            self._release_uncertain_locks()
        finally:
            self._rejoin()
        return session

    def replace_session(self, lost: Session) -> Session:
        """Replaces a lost session, joins all groups again, and returns the new session. Groups that
        cannot be joined are tried again with each heartbeat."""
        with self._lock:
            session = self._replace_session(lost)
            try:
                self._rejoin()
            except Unavailable:
                raise
            except RosterError as error:
                LOG.warning("Could not join a group again, will retry: %s", error)
            return session

    def _replace_session(self, lost: Session) -> Session:
        lost.mark_ended()
        with self._lock:
            current = self.session()
            if current is not lost:
                return current
            LOG.warning(
                "Session %s of this coordinator has expired, or its token was revoked: opening "
                "another one, and joining %d groups again",
                lost.number,
                len(self._memberships),
            )
            self._session = current = self._open_session()
            self._not_rejoined = set(self._memberships)
            return current

    def _replaced_lost_session(self) -> bool:
        """Renews the session to find out whether it was lost. If it was, replaces it and returns
        true."""
        session = self.session()
        try:
            session.renew()
        except NotFound as error:
            if error.code != "unknown-session":
                raise
            self.replace_session(session)
            return True
        return False

    # Groups

    def joined_groups(self) -> Set[bytes]:
        """Returns the groups that this coordinator has joined, as far as it knows."""
        return set(self._memberships)

    def has_joined(self, group: bytes) -> bool:
        """Returns whether this coordinator is a member of a group, as far as it knows."""
        return group in self._memberships

    def join(self, group: bytes, payload: bytes) -> None:
        """Joins a group."""
        # Hold the lock until the membership is recorded. Otherwise another thread could replace a
        # lost session in between, and would not rejoin this group.
        with self._lock:
            session = self.session()
            try:
                self._register(group, payload, session)
            except NotFound as error:
                if error.code != "unknown-session":
                    raise
                self._join_after_loss(group, payload, session)
            self._remember(group, payload)
            self._not_rejoined.discard(group)

    def create_when_rejoining(self, group: bytes) -> None:
        """Marks a joined group to be recreated if it no longer exists when this coordinator rejoins
        it after losing its session."""
        with self._lock:
            if group in self._memberships:
                self._memberships[group] = replace(self._memberships[group], creates_group=True)

    def leave(self, group: bytes) -> None:
        """Leaves a group."""
        with self._lock:
            joined, lost = group in self._memberships, group in self._not_rejoined
            try:
                self._groups.leave(group, self._member, self._incarnations.get(group))
                self._forget(group)
            except (coordination.MemberNotJoined, coordination.GroupNotCreated):
                self._forget(group)
                # A missing membership is not an error if this coordinator had joined the group, and
                # the membership ended because its session was lost.
                if not (joined and (lost or self._replaced_lost_session())):
                    raise

    def update(self, group: bytes, payload: bytes) -> None:
        """Replaces this coordinator's capabilities, the data that it publishes in a group."""
        with self._lock:
            if group in self._memberships:
                # Record the new capabilities first: if the session was lost, the group is joined
                # again with them.
                self._remember(group, payload)
            try:
                incarnation = self._incarnations.get(group)
                self._groups.update(group, self._member, payload, incarnation)
            except coordination.MemberNotJoined:
                if not self.is_still_member(group):
                    raise

    def is_still_member(self, group: bytes) -> bool:
        """Finds out why this coordinator is missing from a group that it has joined. If the session
        was lost, joins the group again and returns true. Otherwise another process has removed this
        member: forgets the group and returns false."""
        with self._lock:
            if group in self._memberships:
                session = self.heartbeat()
                if group in self._memberships and self._is_registered(group, session):
                    return True
            self._forget(group)
            return False

    def _join_after_loss(self, group: bytes, payload: bytes, lost: Session) -> None:
        """Replaces the lost session and joins a group with the new one. If this coordinator was a
        member before, ``payload`` replaces its earlier capabilities."""
        if group in self._memberships:
            self._remember(group, payload)
        session = self.replace_session(lost)
        if group not in self._memberships or group in self._not_rejoined:
            self._register(group, payload, session)

    def _register(self, group: bytes, payload: bytes, session: Session) -> None:
        until = time.monotonic() + CALL_SECONDS
        outcome_unknown = False
        while True:
            try:
                joined = self._groups.join(group, self._member, payload, session.id)
                self._incarnations[group] = joined
                return
            except coordination.MemberAlreadyExist:
                known = group in self._memberships and group not in self._not_rejoined
                if known or not self._is_registered(group, session):
                    raise
                if not outcome_unknown:
                    # An earlier call, whose outcome was unknown, created the member on this
                    # session. Its payload may have been different, so replace it.
                    self._groups.update(group, self._member, payload, self._incarnations[group])
                return
            except RosterError as error:
                may_retry = error.retryable and error.outcome is Outcome.UNKNOWN
                if not may_retry or time.monotonic() >= until:
                    raise
                outcome_unknown = True

    def _is_registered(self, group: bytes, session: Session) -> bool:
        """Returns whether the group has this coordinator's member id, registered under ``session``.
        If so, records the incarnation, the number that identifies this registration."""
        try:
            found = self._groups.get_member(group, self._member)
        except (coordination.GroupNotCreated, coordination.MemberNotJoined):
            return False
        if found["session"] != session.number:
            return False
        self._incarnations[group] = found["incarnation"]
        return True

    def _remember(self, group: bytes, payload: bytes) -> None:
        known = self._memberships.get(group, Membership(payload))
        self._memberships[group] = replace(known, payload=payload)

    def _forget(self, group: bytes) -> None:
        self._memberships.pop(group, None)
        self._not_rejoined.discard(group)

    def _rejoin(self) -> None:
        """Joins groups again after a loss of the session. If one group fails, the others are still
        joined within the time limit. Raises the first error at the end."""
        if not self._not_rejoined:
            return
        until = time.monotonic() + CALL_SECONDS
        failed: Optional[RosterError] = None
        with self._lock:
            for group in sorted(self._not_rejoined):
                if failed is not None and time.monotonic() >= until:
                    break
                try:
                    self._rejoin_one(group)
                    self._not_rejoined.discard(group)
                except RosterError as error:
                    failed = failed or error
        if failed is not None:
            raise failed

    def _rejoin_one(self, group: bytes) -> None:
        membership = self._memberships.get(group)
        if membership is None:
            return
        try:
            try:
                self._register(group, membership.payload, self.session())
            except coordination.GroupNotCreated:
                if not membership.creates_group:
                    raise
                with contextlib.suppress(coordination.GroupAlreadyExist):
                    self._groups.create(group)
                self._register(group, membership.payload, self.session())
        except (coordination.GroupNotCreated, coordination.MemberAlreadyExist) as error:
            LOG.warning(
                "Cannot join a group again after a loss of the session, so this coordinator is no "
                "longer a member: %s. If another process has joined with the same member id, give "
                "each one its own",
                error,
            )
            self._forget(group)

    # Locks

    def release_later(self, lock: str, session: Session, owner: str) -> None:
        """Releases a lock, or leaves its queue, with the next heartbeat."""
        self._uncertain_locks.add((lock, session, owner))

    def _release_uncertain_locks(self) -> None:
        """Releases the locks that were passed to :meth:`release_later`. If a release fails, the
        next heartbeat tries it again. Raises the first error at the end."""
        if not self._uncertain_locks:
            return
        until = time.monotonic() + CALL_SECONDS
        failed: Optional[RosterError] = None
        # A lock stays in the set until it is released, because this call may be interrupted.
        for uncertain in list(self._uncertain_locks):
            if failed is not None and time.monotonic() >= until:
                break
            lock, session, owner = uncertain
            try:
                with contextlib.suppress(StaleFencingToken, NotFound):
                    self.client.leave_lock_queue(lock, session.id, owner)
            except RosterError as error:
                failed = failed or error
                continue
            session.forget(owner)
            self._uncertain_locks.discard(uncertain)
        if failed is not None:
            raise failed


def not_started() -> tooz.ToozError:
    """Returns the error for a coordinator that is not started."""
    return tooz.ToozError("The coordinator is not started: call start() first")
