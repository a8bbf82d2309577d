"""Registrations of a process, on a fake cluster."""

from __future__ import annotations

import urllib.parse
from dataclasses import replace
from typing import Any, Dict, List, Optional, Tuple

import pytest
from roster_client import ApiResponse, Conflict, NotFound, Registration, Renewed, Unavailable
from roster_client.transport import json_body

from roster_openstack.servicegroup.registrar import Member, Registrar


class Registered:
    def __init__(self, incarnation: int, revision: int) -> None:
        self.incarnation = incarnation
        self.revision = revision


class Session:
    def __init__(self, session: str) -> None:
        self.session = session


class FakeCluster:
    """Keeps sessions and instances like a real cluster. ``during_open`` and ``during_register`` are
    called when the change is done and the response has not been sent."""

    def __init__(self) -> None:
        self.sessions: List[str] = []
        self.instances: Dict[Tuple[str, str], Tuple[str, int]] = {}
        self.records: Dict[Tuple[str, str], Tuple[Registration, int]] = {}
        self.opened = 0
        self.revision = 0
        self.unavailable = False
        self.during_open: Any = None
        self.during_register: Any = None

    def open_session(self, *, ttl: float, name: str) -> Session:
        self._check_available()
        self.opened += 1
        self.sessions.append(str(self.opened))
        if self.during_open is not None:
            self.during_open()
        return Session(str(self.opened))

    def register(self, app: str, id: str, registration: Registration) -> Registered:
        self._check_available()
        session = registration.session
        if session not in self.sessions:
            raise NotFound("no such session", code="unknown-session")
        held, known = self.instances.get((app, id), ("", 0))
        self.revision += 1
        incarnation = known if held == session else self.revision
        self.instances[(app, id)] = (session, incarnation)
        self.records[(app, id)] = (registration, self.revision)
        if self.during_register is not None:
            self.during_register()
        return Registered(incarnation, self.revision)

    def change(self, app: str, id: str, **data: Any) -> None:
        """Changes a record, like ``roster instance update``."""
        self.revision += 1
        self.records[(app, id)] = (replace(self.records[(app, id)][0], **data), self.revision)

    def heartbeat(self, app: str, id: str, *, incarnation: Optional[int], **more: Any) -> Renewed:
        self._check_available()
        if (app, id) not in self.instances:
            raise NotFound("no such instance", code="unknown-instance")
        if self.instances[(app, id)][1] != incarnation:
            raise Conflict("replaced", code="stale-incarnation")
        return Renewed(60.0, 10.0, self.revision, record_revision=self.records[(app, id)][1])

    def send(self, call: Any) -> Optional[ApiResponse]:
        self._check_available()
        if call.method == "GET":
            _, _, _, app, _, id = map(urllib.parse.unquote, call.path.split("/"))
            registration, revision = self.records[(app, id)]
            incarnation = self.instances[(app, id)][1]
            record = {**registration.body(), "incarnation": incarnation, "revision": revision}
            return ApiResponse(200, None, json_body(record), "node")
        assert call.method == "DELETE"
        *_, kind, name = call.path.split("/")
        if kind == "sessions":
            self.end_session(name)
        else:
            [(_, incarnation)] = call.query
            for key, (_, known) in list(self.instances.items()):
                if known == incarnation:
                    del self.instances[key]
        return None

    def end_session(self, session: str) -> None:
        if session not in self.sessions:
            raise NotFound("no such session", code="unknown-session")
        self.sessions.remove(session)
        self.instances = {k: v for k, v in self.instances.items() if v[0] != session}

    def ids(self) -> List[str]:
        return sorted(id for _, id in self.instances)

    def _check_available(self) -> None:
        if self.unavailable:
            raise Unavailable("no response", retryable=True)


def member(app: str = "nova.compute", id: str = "a/1") -> Member:
    return Member(app, id, Registration(ip="10.0.0.1", port=0))


def registrar_of(cluster: Any, name: str = "a/1") -> Registrar:
    return Registrar(cluster, name, 60.0)


def test_the_first_heartbeat_registers_and_the_next_one_renews() -> None:
    cluster, service = FakeCluster(), member()
    registrar = registrar_of(cluster)
    assert registrar.heartbeat(service, 1.0)
    assert not registrar.heartbeat(service, 1.0)
    assert cluster.ids() == ["a/1"] and cluster.revision == 1


def test_all_members_of_a_process_belong_to_one_session() -> None:
    cluster = FakeCluster()
    registrar = registrar_of(cluster)
    compute, other = member(), member("nova.conductor")
    registrar.heartbeat(compute, 1.0)
    registrar.heartbeat(other, 1.0)
    assert cluster.opened == 1 and len(cluster.instances) == 2
    registrar.leave(compute)
    assert list(cluster.instances) == [("nova.conductor", "a/1")] and cluster.sessions == ["1"]
    registrar.leave(other)
    assert cluster.sessions == []


def test_a_lost_session_and_a_removed_instance_are_replaced() -> None:
    cluster, service = FakeCluster(), member()
    registrar = registrar_of(cluster)
    registrar.heartbeat(service, 1.0)
    cluster.end_session("1")
    assert registrar.heartbeat(service, 1.0)
    assert cluster.ids() == ["a/1"] and cluster.sessions == ["2"]
    cluster.instances.clear()
    assert registrar.heartbeat(service, 1.0)
    assert cluster.ids() == ["a/1"] and cluster.sessions == ["2"]


def test_changes_by_others_survive_a_loss_of_the_session() -> None:
    cluster, service = FakeCluster(), member()
    registrar = registrar_of(cluster)
    registrar.heartbeat(service, 1.0)
    cluster.change("nova.compute", "a/1", weight=5, metadata={"rack": "7"})
    assert not registrar.heartbeat(service, 1.0)
    cluster.end_session("1")
    assert registrar.heartbeat(service, 1.0)
    registered, _ = cluster.records[("nova.compute", "a/1")]
    assert (registered.weight, registered.metadata) == (5, {"rack": "7"})
    assert (registered.session, cluster.sessions) == ("2", ["2"])


def test_a_replaced_process_continues_under_another_name() -> None:
    cluster, old, new = FakeCluster(), member(), member()
    first, second = registrar_of(cluster), registrar_of(cluster)
    first.heartbeat(old, 1.0)
    second.heartbeat(new, 1.0)
    assert cluster.ids() == ["a/1"]
    first.heartbeat(old, 1.0)
    assert len(cluster.ids()) == 2 and cluster.ids()[1].startswith("a/1/")
    # From now on, neither process replaces the registration of the other.
    assert not first.heartbeat(old, 1.0) and not second.heartbeat(new, 1.0)
    first.leave(old)
    assert cluster.ids() == ["a/1"]


def test_a_failed_heartbeat_raises_and_the_next_one_retries() -> None:
    cluster, service = FakeCluster(), member()
    registrar = registrar_of(cluster)
    cluster.unavailable = True
    with pytest.raises(Unavailable):
        registrar.heartbeat(service, 1.0)
    cluster.unavailable = False
    assert registrar.heartbeat(service, 1.0)
    cluster.unavailable = True
    with pytest.raises(Unavailable):
        registrar.heartbeat(service, 1.0)
    cluster.unavailable = False
    assert not registrar.heartbeat(service, 1.0)


def test_a_member_that_has_left_is_not_registered_again() -> None:
    cluster, service = FakeCluster(), member()
    registrar = registrar_of(cluster)
    registrar.heartbeat(service, 1.0)
    registrar.leave(service)
    assert not registrar.heartbeat(service, 1.0)
    registrar.leave(service)
    assert cluster.ids() == [] and cluster.opened == 1


@pytest.mark.parametrize("moment", ["during_open", "during_register"])
def test_a_member_can_leave_from_a_signal_handler_during_its_registration(moment: str) -> None:
    cluster, service = FakeCluster(), member()
    registrar = registrar_of(cluster)
    # Simulate a signal handler: call `leave` in the thread that is waiting for the response.
    setattr(cluster, moment, lambda: registrar.leave(service))
    registrar.heartbeat(service, 1.0)
    assert cluster.ids() == []
    registrar.heartbeat(service, 1.0)
    assert cluster.ids() == []
