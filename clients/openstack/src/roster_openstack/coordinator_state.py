"""The session and group memberships of a started tooz coordinator. If the session is lost, this
module opens a new one and rejoins the groups."""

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
    """The data needed to rejoin a group after the session is lost."""

    payload: bytes
    """The member's serialized capabilities: tooz's term for the data that a member publishes."""
    creates_group: bool = False
    """True if the coordinator must recreate the group if it no longer exists when the coordinator
    rejoins."""


class CoordinatorState:
    """The state of a running coordinator: its session, the groups that it has joined, and the locks
    whose acquisition had an unknown outcome. It is thread-safe, belongs to one process, and opens
    its session on first use.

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
        """Closes the session, which ends all of its memberships and releases its locks. Takes at
        most ``timeout`` seconds."""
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
        # Use a timeout, so that threads do not pile up behind one that is waiting for an
        # unavailable cluster.
        if not self._lock.acquire(timeout=CALL_SECONDS):
            raise Unavailable("timed out waiting for a session to be opened", code="timeout")
        try:
            if self._is_stopped:
                raise not_started()
            self._session = self._session or self._open_session()
            return self._session
        finally:
            self._lock.release()

    def heartbeat(self) -> Session:
        """Renews the session and returns it. If it was lost, opens a new one and rejoins the
        groups."""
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
        """Replaces a lost session, rejoins all groups, and returns the new session. Groups that
        cannot be joined are retried with each heartbeat."""
        with self._lock:
            session = self._replace_session(lost)
            try:
                self._rejoin()
            except Unavailable:
                raise
            except RosterError as error:
                LOG.warning("Could not rejoin a group, will retry: %s", error)
            return session

    def _replace_session(self, lost: Session) -> Session:
        lost.mark_ended()
        with self._lock:
            current = self.session()
            if current is not lost:
                return current
            LOG.warning(
                "Session %s of this coordinator has expired, or its token was revoked: opening "
                "a new session and rejoining %d groups",
                lost.number,
                len(self._memberships),
            )
            self._session = current = self._open_session()
            self._not_rejoined = set(self._memberships)
            return current

    def _replaced_lost_session(self) -> bool:
        """Renews the session to find out whether it was lost. If so, replaces the session and
        returns true."""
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
        """Marks a joined group for automatic re-creation. After losing its session, the coordinator
        rejoins its groups. If a marked group no longer exists, the coordinator creates it again."""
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
        member, so this method forgets the group and returns false."""
        with self._lock:
            if group in self._memberships:
                session = self.heartbeat()
                if group in self._memberships and self._is_registered(group, session):
                    return True
            self._forget(group)
            return False

    def _join_after_loss(self, group: bytes, payload: bytes, lost: Session) -> None:
        """Replaces the lost session, and joins a group using the new session. ``payload`` is the
        data that this coordinator publishes in the group. It replaces any data published before."""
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
                already_joined = group in self._memberships and group not in self._not_rejoined
                if already_joined or not self._is_registered(group, session):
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
        """Returns whether this coordinator's member id is registered in the group under
        ``session``. If so, records the incarnation, the number that identifies this
        registration."""
        try:
            found = self._groups.get_member(group, self._member)
        except (coordination.GroupNotCreated, coordination.MemberNotJoined):
            return False
        if found["session"] != session.number:
            return False
        self._incarnations[group] = found["incarnation"]
        return True

    def _remember(self, group: bytes, payload: bytes) -> None:
        membership = self._memberships.get(group, Membership(payload))
        self._memberships[group] = replace(membership, payload=payload)

    def _forget(self, group: bytes) -> None:
        self._memberships.pop(group, None)
        self._not_rejoined.discard(group)

    def _rejoin(self) -> None:
        """Rejoins the groups after the session was lost. If rejoining one group fails, continues
        with the remaining groups until the timeout, and then raises the first error."""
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
                "Cannot rejoin a group after losing the session, so this coordinator is no longer "
                "a member: %s. If another process has joined with the same member id, give each "
                "process its own id",
                error,
            )
            self._forget(group)

    # Locks

    def release_later(self, lock: str, session: Session, owner: str) -> None:
        """Schedules a lock to be released with the next heartbeat. If ``owner`` is still waiting
        for the lock, the heartbeat removes ``owner`` from the lock's queue instead."""
        self._uncertain_locks.add((lock, session, owner))

    def _release_uncertain_locks(self) -> None:
        """Releases the locks that were passed to :meth:`release_later`. If a release fails,
        continues with the other locks and then raises the first error. The next heartbeat retries
        the locks that were not released."""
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
