"""Client library for a Roster cluster.

- :class:`Client`: API calls that fail over from node to node, including locks and elections
- :class:`KeepAlive`: a registration with heartbeats, and the state of its lease
- :class:`InstanceCache`: an in-memory cache of an app's available instances
- :class:`HeldLock`: a lock that this process holds, or an election that it has won
- :class:`LeaderWatch`: follows the leader of an election
- :class:`RingView`, :class:`RingWatcher`: the owners of keys, computed locally
- :class:`ShardWorker`: starts and stops work on the shards that are assigned to this process
- :class:`Router`: calls the worker that owns a key, whose guard is :meth:`ShardWorker.admit`
- :class:`Watch`: every change, once and in order

Background work uses ``threading``, so all of it also runs under eventlet's monkey patching.
"""

from .client import Client
from .errors import (
    Compacted,
    Conflict,
    Forbidden,
    InvalidRequest,
    LockHeld,
    LockLost,
    NotConnected,
    NotFound,
    NotOwner,
    Outcome,
    PreconditionFailed,
    RingError,
    RosterError,
    StaleFencingToken,
    TooLarge,
    Unavailable,
    UnexpectedResponse,
    Untrusted,
)
from .held_lock import HeldLock, SessionHandle
from .instance_cache import InstanceCache
from .keep_alive import Ended, KeepAlive
from .keys import shard_of
from .leader_watch import LeaderWatch
from .models import (
    AcquiredLock,
    Campaigned,
    Candidate,
    Drain,
    ElectionView,
    KeyOwners,
    LockHolder,
    LockView,
    OpenedSession,
    Owner,
    OwnersList,
    Registered,
    Registration,
    Released,
    Renewed,
    WorkerShard,
    WorkerView,
    session_number,
)
from .ring import RingView
from .ring_watcher import RingWatcher
from .router import Route, Router
from .shard_worker import Admission, Lease, ShardWorker
from .transport import ApiResponse, Call, Cancellation, path
from .watch import Event, Watch

__all__ = [
    "AcquiredLock",
    "Admission",
    "ApiResponse",
    "Call",
    "Campaigned",
    "Cancellation",
    "Candidate",
    "Client",
    "Compacted",
    "Conflict",
    "Drain",
    "ElectionView",
    "Ended",
    "Event",
    "Forbidden",
    "HeldLock",
    "InstanceCache",
    "InvalidRequest",
    "KeepAlive",
    "SessionHandle",
    "KeyOwners",
    "LeaderWatch",
    "Lease",
    "LockHeld",
    "LockHolder",
    "LockLost",
    "LockView",
    "NotConnected",
    "NotFound",
    "NotOwner",
    "OpenedSession",
    "Outcome",
    "Owner",
    "OwnersList",
    "PreconditionFailed",
    "Registered",
    "Registration",
    "Released",
    "Renewed",
    "RingError",
    "RingWatcher",
    "RingView",
    "RosterError",
    "Route",
    "Router",
    "ShardWorker",
    "StaleFencingToken",
    "TooLarge",
    "Unavailable",
    "UnexpectedResponse",
    "Untrusted",
    "Watch",
    "WorkerShard",
    "WorkerView",
    "path",
    "session_number",
    "shard_of",
]
