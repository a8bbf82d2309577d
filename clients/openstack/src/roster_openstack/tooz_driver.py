"""A tooz coordination driver for Roster. Groups are stored as apps and members as instances.
A coordinator's memberships, locks and candidacies all belong to one session.

- :meth:`RosterDriver.run_watchers` sends a single small request if nothing has changed, for any
  number of groups.
- A coordinator that has lost its session opens another one, joins its groups again with the same
  capabilities, and becomes a candidate again. Its locks are lost, which ``acquired`` and
  ``is_still_owner()`` of each lock report.
- Threads may share a coordinator, and so may green threads.
- A forked child gets its own connections, session and heartbeat thread when it first uses the
  coordinator. The parent keeps its memberships and locks, and remains the leader of the groups that
  it leads.
"""

from __future__ import annotations

import contextlib
import logging
import random
import threading
import time
from dataclasses import dataclass
from typing import Any, Callable, Dict, Iterator, List, Optional, Set, TypeVar, Union

import tooz
from tooz import coordination, partitioner, utils

from roster_client import Client, NotFound, RosterError
from roster_client.forks import PerProcess
from roster_client.transport import node_count

from .coordinator_state import CoordinatorState, not_started
from .election import Elections
from .encoding import Ids, encode, to_bytes
from .errors import callback_named, translated
from .groups import Groups, pack, payload_of, unpack
from .locks import RosterLock
from .partition import DEFAULT_PARTITION_NUMBER, RosterPartitioner, check_weight
from .session import CALL_SECONDS, Session
from .timestamps import parse_timestamp
from .url import Settings, parse_url
from .watched_groups import WatchedGroups

LOG = logging.getLogger(__name__)

T = TypeVar("T")

# Minimum time that one node gets to respond to a call. A call's timeout is divided among the nodes,
# which in a large cluster would leave each of them too little time.
_NODE_SECONDS_MIN = 0.5

# tooz waits only half of the time that :meth:`RosterDriver.heartbeat` returns, so that method
# multiplies the cluster's heartbeat interval by this factor.
_TOOZ_INTERVAL_PARTS = 2

# Maximum jitter of the time between heartbeats, as a fraction of the interval.
_JITTER = 0.1

# Minimum time for closing the session, even if `stop` has used up its timeout waiting for a
# heartbeat in flight.
_CLOSE_SECONDS_MIN = 0.3


@dataclass
class _ProcessState:
    """The part of a coordinator that a forked child must not share with its parent."""

    watch_lock: threading.RLock
    """Guards the known state of groups and elections: ``_watched``, ``_elections``, and tooz's
    ``_group_members`` and hooks. Held while callbacks run."""
    state: Optional[CoordinatorState] = None
    """The client, session and memberships. ``None`` until the coordinator is first started. The
    state is retained after the coordinator stops."""


class RosterDriver(
    coordination.CoordinationDriverCachedRunWatchers,
    coordination.CoordinationDriverWithExecutor,
):
    """A tooz coordinator backed by a Roster cluster.

    The URL contains the addresses of all nodes. If one does not respond, the next is tried::

        roster://host1:7400,host2:7400,host3:7400/?timeout=15

    Options, besides tooz's own ``executor``:

    ==========  =======  ===================================================================
    Name        Default  Meaning
    ==========  =======  ===================================================================
    timeout     15       time in seconds without a heartbeat after which a member expires,
                         with its locks and leader roles; 1 to 86400
    namespace            prefix of the names of groups and locks in Roster, which separates
                         deployments that share a cluster
    tls                  ``true`` uses TLS and trusts the system's CAs; the default is
                         ``true`` with a token, otherwise ``false``
    ca_file              file with the trusted CA certificates; enables TLS
    token_file           file with the token of a secured cluster. It is read again when a
                         node rejects the token. Enables TLS, unless ``tls=false``
    ==========  =======  ===================================================================
    """

    CHARACTERISTICS = (
        coordination.Characteristics.DISTRIBUTED_ACROSS_THREADS,
        coordination.Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
        coordination.Characteristics.DISTRIBUTED_ACROSS_HOSTS,
        coordination.Characteristics.LINEARIZABLE,
    )

    def __init__(
        self, member_id: Union[str, bytes], parsed_url: Any, options: Dict[str, Any]
    ) -> None:
        super().__init__(to_bytes(member_id), parsed_url, options)
        self._settings = parse_url(parsed_url, utils.collapse(options))
        self.ids = Ids(self._settings.namespace)
        self._stop_until = 0.0
        self._has_heart = False
        self._process = PerProcess(self._begin_in_process)
        self._process.get()

    # Forks

    def _begin_in_process(self) -> _ProcessState:
        """Initializes the per-process state on first use. If the coordinator was started before a
        fork, this method creates new threads and a new session for the child process."""
        process = _ProcessState(threading.RLock())
        if self._started:
            self._executor = utils.ProxyExecutor.build(type(self).__name__, self._options)
            self._executor.start()
            process.state = self._new_state()
            self.heart = coordination.Heart(self)
            if self._has_heart:
                self.heart.start()
        return process

    @property
    def _state(self) -> Optional[CoordinatorState]:
        return self._process.get().state

    @property
    def _watch_lock(self) -> threading.RLock:
        return self._process.get().watch_lock

    # Start and stop

    def start(self, start_heart: bool = False) -> None:
        was_started = self._started
        try:
            super().start(start_heart)
        except BaseException:
            if not was_started:
                self._executor.stop()
            raise
        self._has_heart = start_heart

    def _start(self) -> None:
        super()._start()
        settings = self._settings
        with translated():
            self._client = Client(
                settings.endpoints,
                timeout=CALL_SECONDS,
                shuffle_endpoints=settings.shuffle_endpoints,
                node_timeout_min=_NODE_SECONDS_MIN,
                ca_file=settings.ca_file,
                token_file=settings.token_file,
            )
            state = self._new_state()
            try:
                state.session()
            except BaseException:
                self._client.close()
                raise
        self._process.get().state = state

    def _new_state(self) -> CoordinatorState:
        """Creates a coordinator state that has no session, memberships or candidacies yet. Sends no
        request."""
        client = self._client
        self._groups = groups = Groups(client, self.ids, _node_timeout(self._settings))
        # After a stop and a new start, keep watching the same groups. Marking them as changed makes
        # the next `run_watchers` report what happened in between.
        watched_before = self._watched.members if self._group_members else {}
        self._watched: WatchedGroups = WatchedGroups(client, groups, self.ids)
        self._watched.members = watched_before
        self._watched.changed = dict.fromkeys(watched_before)
        self._elections = Elections(client, self.ids, self._member_id)
        return CoordinatorState(client, groups, self._member_id, lambda: self._open_session(client))

    def _open_session(self, client: Client) -> Session:
        return Session(client, self._settings.timeout, f"tooz {encode(self._member_id)[:200]}")

    def stop(self) -> None:
        self._stop_until = time.monotonic() + CALL_SECONDS
        if self._started and self._state is not None:
            # Heartbeats that fail are not retried after this, and no session is opened again.
            self._state.stop()
            self._stop_heart()
        super().stop()

    def _stop_heart(self) -> None:
        """Stops tooz's heartbeat thread. Waits at most ``CALL_SECONDS`` for a heartbeat in flight.
        If the heartbeat takes longer, the thread exits on its own afterwards."""
        if self.heart.is_alive():
            self.heart.stop()
            if self.heart.wait(CALL_SECONDS):
                # The old thread is still running. Use a new `Heart`, so that the coordinator can be
                # started again before that thread ends.
                self.heart = coordination.Heart(self)

    def _stop(self) -> None:
        super()._stop()
        state = self._state
        if state is None:
            return
        try:
            state.close(max(self._stop_until - time.monotonic(), _CLOSE_SECONDS_MIN))
        except NotFound:
            pass
        except RosterError as error:
            LOG.warning(
                "Could not close the session of this coordinator, so its memberships and locks "
                "expire in %.0f seconds: %s",
                self._settings.timeout,
                error,
            )
        finally:
            state.client.close()

    @property
    def client(self) -> Client:
        """The client. Raises :class:`ToozError` if the coordinator is not started."""
        return self._started_state().client

    def _started_state(self) -> CoordinatorState:
        state = self._state
        if state is None or state.is_stopped:
            raise not_started()
        return state

    @property
    def _joined_groups(self) -> Set[bytes]:
        # During a stop, tooz would leave the groups in this set one by one. Return an empty set
        # then, because closing the session ends all memberships in one write.
        state = self._state
        return set() if state is None or state.is_stopped else state.joined_groups()

    @_joined_groups.setter
    def _joined_groups(self, _: Set[bytes]) -> None:
        pass

    def has_joined(self, group: bytes) -> bool:
        """Returns whether this coordinator is a member of a group, as far as it knows."""
        state = self._state
        return state is not None and not state.is_stopped and state.has_joined(group)

    # Session

    def session(self) -> Session:
        """Returns the current session. Raises :class:`ToozError` if the coordinator is not
        started."""
        with translated():
            return self._started_state().session()

    def heartbeat(self) -> float:
        """Renews the session. If it was lost, opens a new one and joins the groups again. Returns
        the maximum time until the next heartbeat, in seconds."""
        state = self._state
        if state is not None and state.is_stopped:
            return self._settings.timeout
        with translated():
            session = self._started_state().heartbeat()
        # Without jitter, coordinators that started together would send their heartbeats at the same
        # moment.
        jitter = random.uniform(1.0 - _JITTER, 1.0 + _JITTER)
        return session.heartbeat_interval * _TOOZ_INTERVAL_PARTS * jitter

    def replace_session(self, lost: Session) -> Session:
        """Returns the session that replaces a lost one; see
        :meth:`CoordinatorState.replace_session`."""
        return self._started_state().replace_session(lost)

    def _with_session(self, action: Callable[[Session], T]) -> T:
        """Runs an action that needs a session. If the session was lost, runs the action again with
        a new session."""
        session = self.session()
        try:
            return action(session)
        except NotFound as error:
            if error.code != "unknown-session":
                raise
            return action(self.replace_session(session))

    def keep_alive_for(self, session: Session, owner: str) -> None:
        """Keeps the session alive with heartbeats while ``owner`` holds a lock or waits for one.
        Does nothing if tooz's own heartbeat thread is running."""
        if not self.heart.is_alive():
            session.keep_for(owner, self.heartbeat)

    # Groups

    def _submit(self, call: Callable[..., T], *arguments: Any) -> coordination.CoordinatorResult[T]:
        """Runs a call in the background, on tooz's executor, and returns its future result."""

        def run() -> T:
            # Raise if the coordinator is stopping, so that queued calls do not delay the stop.
            self.session()
            with translated():
                return call(*arguments)

        return coordination.CoordinatorResult(self._executor.submit(run))

    def create_group(self, group_id: Union[str, bytes]) -> coordination.CoordinatorResult[None]:
        return self._submit(self._started_groups().create, to_bytes(group_id))

    def delete_group(self, group_id: Union[str, bytes]) -> coordination.CoordinatorResult[None]:
        return self._submit(self._started_groups().delete, to_bytes(group_id))

    def get_groups(self) -> coordination.CoordinatorResult[List[bytes]]:
        return self._submit(self._started_groups().list_groups)

    def _started_groups(self) -> Groups:
        self._started_state()
        return self._groups

    # Members

    def join_group(
        self,
        group_id: Union[str, bytes],
        capabilities: Optional[coordination.Capabilities] = None,
    ) -> coordination.CoordinatorResult[None]:
        return self._submit(self._started_state().join, to_bytes(group_id), pack(capabilities))

    def join_group_create(
        self,
        group_id: Union[str, bytes],
        capabilities: Optional[coordination.Capabilities] = None,
    ) -> None:
        group = to_bytes(group_id)
        super().join_group_create(group, capabilities)
        self._started_state().create_when_rejoining(group)

    def leave_group(self, group_id: Union[str, bytes]) -> coordination.CoordinatorResult[None]:
        return self._submit(self._started_state().leave, to_bytes(group_id))

    def update_capabilities(
        self, group_id: Union[str, bytes], capabilities: Optional[coordination.Capabilities]
    ) -> coordination.CoordinatorResult[None]:
        group = to_bytes(group_id)
        if self._is_partitioned(group):
            check_weight(capabilities)
        return self._submit(self._started_state().update, group, pack(capabilities))

    def _is_partitioned(self, group: bytes) -> bool:
        """Returns whether this coordinator has a partitioner for the group. In such a group, the
        capability "weight" must be a positive integer. In other groups it can have any value."""
        hooks = _hooks_of(self._hooks_join_group, group)
        return any(isinstance(getattr(hook, "__self__", None), RosterPartitioner) for hook in hooks)

    def get_members(
        self, group_id: Union[str, bytes]
    ) -> coordination.CoordinatorResult[Set[bytes]]:
        groups = self._started_groups()
        return self._submit(lambda: set(groups.list_members(to_bytes(group_id)).members))

    def get_members_with_capabilities(
        self, group_id: Union[str, bytes]
    ) -> coordination.CoordinatorResult[Dict[bytes, Optional[coordination.Capabilities]]]:
        groups = self._started_groups()

        def read() -> Dict[bytes, Optional[coordination.Capabilities]]:
            members = groups.list_members(to_bytes(group_id)).members
            return {member: unpack(payload) for member, payload in members.items()}

        return self._submit(read)

    def get_member_capabilities(
        self, group_id: Union[str, bytes], member_id: Union[str, bytes]
    ) -> coordination.CoordinatorResult[Optional[coordination.Capabilities]]:
        groups = self._started_groups()

        def read() -> Optional[coordination.Capabilities]:
            instance = groups.get_member(to_bytes(group_id), to_bytes(member_id))
            return unpack(payload_of(instance))

        return self._submit(read)

    def get_member_info(
        self, group_id: Union[str, bytes], member_id: Union[str, bytes]
    ) -> coordination.CoordinatorResult[Dict[str, Any]]:
        """Reads a member. ``created_at`` is the time at which it joined and ``updated_at`` is the
        time of its last heartbeat, both in UTC."""
        groups = self._started_groups()

        def read() -> Dict[str, Any]:
            instance = groups.get_member(to_bytes(group_id), to_bytes(member_id))
            joined = parse_timestamp(instance.get("registered_at"))
            return {
                "capabilities": unpack(payload_of(instance)),
                "created_at": joined,
                "updated_at": parse_timestamp(instance.get("last_heartbeat")) or joined,
            }

        return self._submit(read)

    def join_partitioned_group(
        self,
        group_id: Union[str, bytes],
        weight: int = 1,
        partitions: int = DEFAULT_PARTITION_NUMBER,
    ) -> partitioner.Partitioner:
        group, capabilities = to_bytes(group_id), {"weight": weight}
        check_weight(capabilities)
        self.join_group_create(group, capabilities)
        with translated():
            return RosterPartitioner(self, group, partitions=partitions)

    # Watchers

    def watch_join_group(self, group_id: Union[str, bytes], callback: Any) -> None:
        with self._watch_lock:
            super().watch_join_group(to_bytes(group_id), callback)

    def unwatch_join_group(self, group_id: Union[str, bytes], callback: Any) -> None:
        with self._watch_lock, callback_named(to_bytes(group_id), callback):
            super().unwatch_join_group(to_bytes(group_id), callback)
            self._drop_unwatched(to_bytes(group_id))

    def watch_leave_group(self, group_id: Union[str, bytes], callback: Any) -> None:
        with self._watch_lock:
            super().watch_leave_group(to_bytes(group_id), callback)

    def unwatch_leave_group(self, group_id: Union[str, bytes], callback: Any) -> None:
        with self._watch_lock, callback_named(to_bytes(group_id), callback):
            super().unwatch_leave_group(to_bytes(group_id), callback)
            self._drop_unwatched(to_bytes(group_id))

    def _init_watch_group(self, group_id: bytes) -> None:
        if group_id in self._group_members:
            return
        self.session()
        with translated():
            listed = self._watched.start(group_id)
        self._watched.members[group_id] = listed.members
        self._group_members[group_id] = set(listed.members)

    def _drop_unwatched(self, group: bytes) -> None:
        if not self._has_hooks_for_group(group):
            self._group_members.pop(group, None)
            self._watched.members.pop(group, None)
            self._watched.changed.pop(group, None)

    @contextlib.contextmanager
    def watching(self, group: bytes) -> Iterator[Dict[bytes, bytes]]:
        """Yields the members of a group, with their capabilities, as of the last call of
        :meth:`run_watchers`. No callbacks run during the ``with`` block, so a callback that is
        registered inside the block sees every later change."""
        with self._watch_lock:
            try:
                self._init_watch_group(group)
                yield self._watched.members[group]
            finally:
                self._drop_unwatched(group)

    def known_members(self, group: bytes) -> Optional[Dict[bytes, bytes]]:
        """Returns the members of a watched group, with their serialized capabilities, as of the
        last call of :meth:`run_watchers`. The dictionary is never modified: a change replaces it
        with a new one."""
        return self._watched.members.get(group)

    def run_watchers(self, timeout: Optional[float] = None) -> List[Any]:
        """Runs the callbacks for all changes since the previous call. If any client completed a
        write before this call, that change is included. Sends a single small request if nothing has
        changed."""
        until = None if timeout is None else time.monotonic() + timeout
        with self._exclusive_run(until):
            self.session()
            results: List[Any] = []
            self._poll(until)
            for group in sorted(self._watched.changed):
                # A callback may have unwatched another group.
                if group in self._watched.changed:
                    results.extend(self._notify(group, until))
            results.extend(self._run_elections(until))
            return results

    @contextlib.contextmanager
    def _exclusive_run(self, until: Optional[float]) -> Iterator[None]:
        """Holds the watch lock, so that only one thread at a time runs :meth:`run_watchers`. Raises
        :class:`OperationTimedOut` if the lock is not free by ``until``."""
        seconds = -1.0 if until is None else max(until - time.monotonic(), 0.0)
        if not self._watch_lock.acquire(timeout=seconds):
            raise _timed_out()
        try:
            yield
        finally:
            self._watch_lock.release()

    def run_elect_coordinator(self) -> None:
        with self._watch_lock:
            self.session()
            self._poll(None)
            self._run_elections(None)

    def _poll(self, until: Optional[float]) -> None:
        with translated():
            self._watched.poll(self._elections.groups(), _time_left(until))

    def _notify(self, group: bytes, until: Optional[float]) -> List[Any]:
        """Runs the callbacks for the changes of one group, then records them as reported."""
        before = self._group_members.get(group, set())
        with translated():
            members = self._watched.current_members(group, lambda: _time_left(until))
            if self._started_state().has_joined(group) and self._member_id not in members:
                members = self._members_after_own_absence(group, members, until)
        self._watched.members[group] = members
        results: List[Any] = []
        for member in sorted(set(members) - before):
            joined = coordination.MemberJoinedGroup(group, member)
            results.extend(_hooks_of(self._hooks_join_group, group).run(joined))
        for member in sorted(before - set(members)):
            left = coordination.MemberLeftGroup(group, member)
            results.extend(_hooks_of(self._hooks_leave_group, group).run(left))
        # Mark the changes as reported only after the callbacks have run. If a callback raises, the
        # next `run_watchers` redelivers the events.
        self._watched.changed.pop(group, None)
        if group in self._group_members:
            self._group_members[group] = set(members)
        self._drop_unwatched(group)
        return results

    def _members_after_own_absence(
        self, group: bytes, members: Dict[bytes, bytes], until: Optional[float]
    ) -> Dict[bytes, bytes]:
        """Handles the case where ``members`` unexpectedly does not include this coordinator.

        If this coordinator lost its session, rejoins the group and returns a fresh member list. If
        another process removed this coordinator from the group, returns ``members`` unchanged."""
        if not self._started_state().is_still_member(group):
            return members
        self._watched.changed[group] = None
        return self._watched.current_members(group, lambda: _time_left(until))

    # Elections

    def watch_elected_as_leader(self, group_id: Union[str, bytes], callback: Any) -> None:
        group = to_bytes(group_id)
        with self._watch_lock:
            with translated():
                self._started_groups().check_exists(group)
            super().watch_elected_as_leader(group, callback)

    def unwatch_elected_as_leader(self, group_id: Union[str, bytes], callback: Any) -> None:
        group = to_bytes(group_id)
        with self._watch_lock, callback_named(group, callback):
            callbacks = _hooks_of(self._hooks_elected_leader, group)
            if callback not in callbacks:
                raise coordination.WatchCallbackNotFound(group, callback)
            if len(callbacks) == 1 and self._state is not None and not self._state.is_stopped:
                # This is the last callback. A leader keeps leading, but a waiting candidate leaves
                # the queue, since it could otherwise become the leader without anyone being told.
                # Withdraw before removing the callback, so that the caller can retry on failure.
                with translated():
                    self._elections.withdraw(group)
            super().unwatch_elected_as_leader(group, callback)

    def stand_down_group_leader(self, group_id: Union[str, bytes]) -> bool:
        with self._watch_lock, translated():
            return self._elections.stand_down(to_bytes(group_id), self.session())

    def get_leader(  # type: ignore[override]
        self, group_id: Union[str, bytes]
    ) -> coordination.CoordinatorResult[Optional[bytes]]:
        self._started_state()
        return self._submit(self._elections.leader, to_bytes(group_id))

    def _run_elections(self, until: Optional[float]) -> List[Any]:
        results: List[Any] = []
        for group in sorted(self._hooks_elected_leader):
            if group in self._hooks_elected_leader:
                results.extend(self._run_election(group, until))
        return results

    def _run_election(self, group: bytes, until: Optional[float]) -> List[Any]:
        with translated():
            fencing_token = self._with_session(
                lambda session: self._elections.campaign(
                    group, session, self._watched, _time_left(until)
                )
            )
        if fencing_token is None:
            return []
        elected = coordination.LeaderElected(group, self._member_id)
        results = _hooks_of(self._hooks_elected_leader, group).run(elected)
        # Mark the election win as reported only after the callbacks have run. If a callback raises,
        # the next `run_watchers` redelivers the event.
        self._elections.mark_notified(group, fencing_token)
        return results

    # Locks

    def get_lock(self, name: Union[str, bytes]) -> RosterLock:
        return RosterLock(self, name)  # type: ignore[arg-type]

    def release_later(self, lock: str, session: Session, owner: str) -> None:
        """Schedules a lock to be released with the next heartbeat. Called when acquiring the lock
        had an unknown outcome, or when releasing it failed. An immediate attempt would only delay
        the caller's error, because the cluster has just failed to respond."""
        self._started_state().release_later(lock, session, owner)


def _node_timeout(settings: Settings) -> float:
    """Returns how many seconds one node has to respond to a call."""
    return max(CALL_SECONDS / node_count(len(settings.endpoints)), _NODE_SECONDS_MIN)


def _hooks_of(hooks: Dict[bytes, coordination.Hooks], group: bytes) -> coordination.Hooks:
    """Returns a copy of a group's callbacks. Running the copy is safe even if a callback adds or
    removes callbacks."""
    return coordination.Hooks(hooks.get(group, ()))


def _time_left(until: Optional[float]) -> Optional[float]:
    """Returns the timeout for the next request in seconds. Raises :class:`OperationTimedOut` if the
    deadline ``until`` has passed."""
    if until is None:
        return None
    left = until - time.monotonic()
    if left <= 0:
        raise _timed_out()
    return min(left, CALL_SECONDS)


def _timed_out() -> coordination.OperationTimedOut:
    return coordination.OperationTimedOut("The watchers did not finish within the timeout")
