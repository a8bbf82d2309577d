"""Fixtures that create tooz coordinators on a real cluster, and record their HTTP requests."""

from __future__ import annotations

import uuid
from typing import Any, Iterator, List, Tuple, Type

import pytest
import urllib3
from tooz import coordination

from roster_client import Client
from roster_openstack.tooz_driver import RosterDriver

from ..cluster import ENDPOINT


def fresh(what: str) -> bytes:
    return f"{what}-{uuid.uuid4().hex}".encode()


class Coordinators:
    """Creates started coordinators, and stops them at the end. They keep the order of the
    endpoints, so that a test can choose their node."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.client = Client(endpoint, shuffle_endpoints=False)
        self._created: List[RosterDriver] = []

    def __call__(
        self, member: Any = None, start_heart: bool = False, **options: Any
    ) -> RosterDriver:
        driver = coordination.get_coordinator(
            f"roster://{self.endpoint}/?shuffle_endpoints=false",
            member or fresh("member"),
            **options,
        )
        assert isinstance(driver, RosterDriver)
        driver.start(start_heart)
        self._created.append(driver)
        return driver

    def lose_session(self, driver: RosterDriver) -> None:
        """Closes the session of a coordinator without its knowledge, as if it had expired."""
        self.client.close_session(driver.session().id)

    def stop(self) -> None:
        for driver in self._created:
            if driver.is_started:
                driver.stop()
        self.client.close()


@pytest.fixture
def coordinators() -> Iterator[Coordinators]:
    created = Coordinators(ENDPOINT)
    try:
        yield created
    finally:
        created.stop()


Requests = List[Tuple[str, str]]


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> Requests:
    """Records the method and target of every request of this process. Leaves out the requests for
    ``/v1/cluster``, with which clients read the list of nodes in the background."""
    sent: Requests = []
    send = urllib3.HTTPConnectionPool.urlopen

    def record(pool: Any, method: str, url: str, *arguments: Any, **named: Any) -> Any:
        if url != "/v1/cluster":
            sent.append((method, url))
        return send(pool, method, url, *arguments, **named)

    monkeypatch.setattr(urllib3.HTTPConnectionPool, "urlopen", record)
    return sent


class Recorder:
    """A callback that records its events."""

    def __init__(self) -> None:
        self.events: List[Any] = []
        self.__name__ = "recorder"

    def __call__(self, event: Any) -> int:
        self.events.append(event)
        return len(self.events)

    def members(self, kind: Type[Any]) -> List[bytes]:
        return [event.member_id for event in self.events if isinstance(event, kind)]
