"""Nova's own ``servicegroup.API`` with this driver, real processes, and real nodes."""

from __future__ import annotations

import datetime
import functools
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path
from types import SimpleNamespace
from typing import Any, List

import pytest
from load_balancer import LoadBalancer
from roster_client import Call, Client, NotFound
from roster_client.transport import json_body

from .cluster import Cluster, wait_until
from .conftest import Nova, row, service

pytest.importorskip("nova", reason="nova is not installed")


def a_host() -> str:
    return f"host-{uuid.uuid4().hex[:8]}"


class Sampling:
    """Repeatedly queries whether a host is up, in a background thread."""

    def __init__(self, nova: Nova, host: str, topic: str = "compute") -> None:
        self._nova = nova
        self._host = host
        self._topic = topic
        self._stopped = threading.Event()
        self.queries = 0
        self.results: List[Any] = []
        self._thread = threading.Thread(target=self._sample, daemon=True)
        self._thread.start()

    def _sample(self) -> None:
        while not self._stopped.is_set() and not self._nova.closed:
            try:
                result: Any = self._nova.is_up(self._host, self._topic)
            except Exception as error:
                result = error
            self.queries += 1
            if not self.results or self.results[-1] is not result:
                self.results.append(result)
            time.sleep(0.001)

    def stop(self) -> List[Any]:
        """Stops querying and returns the results, without consecutive duplicates."""
        self._stopped.set()
        self._thread.join()
        return self.results


def instances(nova: Nova, topic: str = "compute") -> List[Any]:
    with Client(nova.cluster.endpoints) as client:
        try:
            return client.instances(f"nova.{topic}")
        except NotFound:
            # The app does not exist before the first join.
            return []


def ids_of(nova: Nova, host: str, topic: str = "compute") -> List[str]:
    return [each["id"] for each in instances(nova, topic) if each["metadata"]["host"] == host]


def test_a_service_is_up_after_it_has_joined_and_down_without_heartbeats(nova: Nova) -> None:
    host, running = a_host(), service()
    assert not nova.is_up(host)
    nova.api.join(host, "compute", running)
    wait_until(lambda: nova.is_up(host), "up")
    [(interval, _, _, initial_delay)] = running.tg.timers
    assert (interval, initial_delay) == (1, 1)
    wait_until(lambda: not nova.is_up(host), "down")
    # The session has expired, so the next heartbeat registers again.
    running.tg.run()
    wait_until(lambda: nova.is_up(host), "up again")
    nova.driver.leave(host, "compute")


def test_heartbeats_keep_a_service_up(nova: Nova) -> None:
    host, running = a_host(), service()
    nova.api.join(host, "compute", running)
    wait_until(lambda: nova.is_up(host), "up")
    first = nova.api.get_updated_time(row(host))
    samples = Sampling(nova, host)

    def has_outlived_two_ttls() -> bool:
        running.tg.run()
        time.sleep(0.1)
        last_heartbeat = nova.api.get_updated_time(row(host))
        return bool(last_heartbeat - first > datetime.timedelta(seconds=6))

    wait_until(has_outlived_two_ttls, "heartbeats for twice the service_down_time")
    assert samples.stop() == [True]
    nova.driver.leave(host, "compute")


def test_an_instance_has_the_data_for_listings(nova: Nova) -> None:
    host, running = a_host(), service("scheduler")
    nova.api.join(host, "scheduler", running)
    [found] = [each for each in instances(nova, "scheduler") if each["hostname"] == host]
    assert found["id"] == f"{host}/{os.getpid()}"
    assert found["zone"] == "internal"
    assert found["metadata"] == {
        "servicegroup": "nova",
        "binary": "nova-scheduler",
        "topic": "scheduler",
        "host": host,
        "pid": str(os.getpid()),
    }
    nova.driver.leave(host, "scheduler")


@pytest.mark.parametrize("eventlet", [False, True], ids=["threads", "eventlet"])
def test_a_killed_service_goes_down_and_can_return_under_the_same_name(
    nova: Nova, eventlet: bool
) -> None:
    host = a_host()
    first = nova.start(host, eventlet=eventlet)
    wait_until(lambda: nova.is_up(host), "up")
    nova.kill(first)
    wait_until(lambda: not nova.is_up(host), "down")
    nova.start(host, eventlet=eventlet)
    wait_until(lambda: nova.is_up(host), "up again")


def test_a_quick_restart_does_not_show_the_host_as_down(nova: Nova) -> None:
    host = a_host()
    first = nova.start(host)
    wait_until(lambda: nova.is_up(host), "up")
    [old] = ids_of(nova, host)
    second = nova.start(host)
    wait_until(lambda: len(ids_of(nova, host)) == 2, "the new process")
    samples = Sampling(nova, host)
    nova.kill(first)
    wait_until(lambda: old not in ids_of(nova, host), "the end of the old one")
    asked = samples.queries
    wait_until(lambda: samples.queries > asked + 10, "more queries")
    assert samples.stop() == [True]
    assert ids_of(nova, host) == [f"{host}/{second.pid}"]


@pytest.mark.parametrize("eventlet", [False, True], ids=["threads", "eventlet"])
def test_a_stopped_service_is_down_immediately(nova_with_long_ttl: Nova, eventlet: bool) -> None:
    host = a_host()
    running = nova_with_long_ttl.start(host, eventlet=eventlet)
    wait_until(lambda: nova_with_long_ttl.is_up(host), "up")
    running.send_signal(signal.SIGTERM)
    wait_until(lambda: not nova_with_long_ttl.is_up(host), "down, long before service_down_time")


def test_a_host_is_up_while_any_of_its_workers_is(nova: Nova) -> None:
    host = a_host()
    # oslo.service creates Nova's `servicegroup.API` before it forks the workers, so they inherit
    # the driver.
    nova.start(host, "scheduler", workers=2)
    wait_until(lambda: len(ids_of(nova, host, "scheduler")) == 2, "two workers")
    alone = nova.start(host, "scheduler")
    wait_until(lambda: len(ids_of(nova, host, "scheduler")) == 3, "a third process")
    assert nova.driver.get_all("scheduler").count(host) == 1
    nova.kill(nova._processes[0])
    samples = Sampling(nova, host, "scheduler")
    wait_until(
        lambda: ids_of(nova, host, "scheduler") == [f"{host}/{alone.pid}"], "one remaining process"
    )
    assert samples.stop() == [True]
    nova.kill(alone)
    wait_until(lambda: not nova.is_up(host, "scheduler"), "down")


def test_a_forced_down_service_is_down_despite_its_heartbeats(nova: Nova) -> None:
    host, running = a_host(), service()
    nova.api.join(host, "compute", running)
    wait_until(lambda: nova.is_up(host), "up")
    assert not nova.api.service_is_up(row(host, forced_down=True))
    running.tg.run()
    assert not nova.api.service_is_up(row(host, forced_down=True))
    assert nova.api.service_is_up(row(host, forced_down=False))
    nova.driver.leave(host, "compute")


def test_a_service_that_leaves_is_down_immediately_and_does_not_return(
    nova_with_long_ttl: Nova,
) -> None:
    host, running = a_host(), service()
    nova_with_long_ttl.api.join(host, "compute", running)
    wait_until(lambda: nova_with_long_ttl.is_up(host), "up")
    wait_until(lambda: host in nova_with_long_ttl.driver.get_all("compute"), "the host in the list")
    nova_with_long_ttl.driver.leave(host, "compute")
    wait_until(lambda: not nova_with_long_ttl.is_up(host), "down")
    running.tg.run()
    assert ids_of(nova_with_long_ttl, host) == []
    nova_with_long_ttl.driver.leave("nobody", "compute")
    assert nova_with_long_ttl.driver.get_one("a-group-that-nobody-joined") is None


def start_two_processes(nova: Nova, host: str) -> Any:
    """Simulates two processes with the same process id, as in two containers or after a restart."""
    from roster_openstack.servicegroup import process_state

    old, old_api = service(), nova.driver
    old_api.join(host, "compute", old)
    old_state = process_state.shared(old_api._settings)
    process_state._states.get().clear()
    new = service()
    nova.driver.join(host, "compute", new)
    return old, new, old_state


def test_a_restarted_process_with_the_same_id_replaces_the_old_instance(
    nova_with_long_ttl: Nova,
) -> None:
    nova, host = nova_with_long_ttl, a_host()
    old, _, old_state = start_two_processes(nova, host)
    # The old instance was replaced immediately, although its session would live for ten minutes.
    assert ids_of(nova, host) == [f"{host}/{os.getpid()}"]
    wait_until(lambda: nova.is_up(host), "up")
    samples = Sampling(nova, host)
    # The end of the old session does not affect the new instance.
    old.stop()
    assert ids_of(nova, host) == [f"{host}/{os.getpid()}"]
    other, other_service = a_host(), service()
    nova.driver.join(other, "compute", other_service)
    wait_until(lambda: nova.is_up(other), "a later event")
    assert samples.stop() == [True]
    old_state.close()


def test_two_live_processes_with_the_same_id_are_both_registered(nova_with_long_ttl: Nova) -> None:
    nova, host = nova_with_long_ttl, a_host()
    old, new, old_state = start_two_processes(nova, host)
    # The older process finds its instance id taken, and registers under another id.
    old.tg.run()
    ids = ids_of(nova, host)
    assert len(ids) == 2
    new.tg.run()
    old.tg.run()
    assert ids_of(nova, host) == ids
    wait_until(lambda: nova.is_up(host), "up")
    samples = Sampling(nova, host)
    new.stop()
    assert len(ids_of(nova, host)) == 1
    other = a_host()
    nova.driver.join(other, "compute", service())
    wait_until(lambda: nova.is_up(other), "a later event")
    assert samples.stop() == [True]
    old.stop()
    wait_until(lambda: not nova.is_up(host), "down")
    old_state.close()


def test_without_a_quorum_no_service_counts_as_down(nova_on_own_cluster: Nova) -> None:
    from roster_openstack.servicegroup.driver import ServiceGroupUnavailable

    nova, host = nova_on_own_cluster, a_host()
    nova.start(host)
    wait_until(lambda: nova.is_up(host), "up")
    wait_until(lambda: nova.api.get_updated_time(row(host)) is not None, "a time")
    samples = Sampling(nova, host)
    # Freeze two of the three nodes. The third may still send keep-alive events on the watch, but
    # without a majority the driver cannot confirm that its member list is up to date.
    nova.cluster.freeze(0)
    nova.cluster.freeze(1)
    wait_until(
        lambda: isinstance(samples.results[-1], Exception), "the local copy to become stale"
    )
    results = samples.stop()
    assert results[0] is True and False not in results
    assert all(isinstance(result, ServiceGroupUnavailable) for result in results[1:])
    with pytest.raises(ServiceGroupUnavailable) as raised:
        nova.is_up("another-host")
    assert raised.value.code == 503
    assert nova.driver.get_one("compute") is None
    assert nova.api.get_updated_time(row(host)) is not None, "the last known time is returned"
    # This does not raise: Nova does not ask the driver about a service with `forced_down`.
    assert not nova.api.service_is_up(row(host, forced_down=True))
    with pytest.raises(ServiceGroupUnavailable):
        scheduler_filter_passes(host)
    nova.cluster.thaw(0)
    nova.cluster.thaw(1)
    after: List[Any] = []

    def is_available() -> bool:
        try:
            after.append(nova.is_up(host))
        except ServiceGroupUnavailable:
            return False
        return True

    wait_until(is_available, "a response")
    assert after == [True]
    assert scheduler_filter_passes(host)


def scheduler_filter_passes(host: str) -> bool:
    from types import SimpleNamespace

    from nova.scheduler.filters import compute_filter

    state = SimpleNamespace(service={**row(host), "disabled": False, "forced_down": False})
    return bool(compute_filter.ComputeFilter().host_passes(state, None))


def test_the_first_query_without_a_quorum_fails_with_a_reason(
    nova_on_own_cluster: Nova, caplog: pytest.LogCaptureFixture
) -> None:
    from roster_openstack.servicegroup.driver import ServiceGroupUnavailable

    nova_on_own_cluster.cluster.freeze(0)
    nova_on_own_cluster.cluster.freeze(1)
    with pytest.raises(ServiceGroupUnavailable) as raised:
        nova_on_own_cluster.is_up("anybody")
    # Users see this message, so it contains no addresses. The cause, in the log, has the details.
    assert str(raised.value) == "The state of the services is currently unknown."
    assert "was never listed" in str(raised.value.__cause__)
    with pytest.raises(ServiceGroupUnavailable):
        nova_on_own_cluster.is_up("somebody-else")
    lost = [record for record in caplog.records if "was never listed" in record.getMessage()]
    assert len(lost) == 1


def test_services_stay_up_after_a_crash_of_the_leader(nova_on_own_cluster: Nova) -> None:
    nova, host = nova_on_own_cluster, a_host()
    nova.start(host)
    wait_until(lambda: nova.is_up(host), "up")
    samples = Sampling(nova, host)
    leader = nova.cluster.leader()
    assert leader is not None
    nova.cluster.kill(leader)
    wait_until(lambda: nova.cluster.leader() is not None, "another leader")
    elected = datetime.datetime.now(datetime.timezone.utc)

    def has_reported_to_the_new_leader() -> bool:
        last_heartbeat = nova.api.get_updated_time(row(host))
        return bool(last_heartbeat - elected > datetime.timedelta(seconds=6))

    wait_until(has_reported_to_the_new_leader, "heartbeats to the new leader")
    assert samples.stop() == [True]


def test_services_stay_up_behind_a_load_balancer_that_ends_silent_connections(
    shared_cluster: Cluster, tmp_path: Path
) -> None:
    with LoadBalancer(",".join(shared_cluster.endpoints), silence=3) as balancer:
        nova = Nova(SimpleNamespace(endpoints=[balancer.endpoint]), tmp_path, service_down_time=10)
        try:
            early, late = a_host(), a_host()
            nova.start(early, "conductor")
            wait_until(lambda: nova.is_up(early, "conductor"), "up")
            samples = Sampling(nova, early, "conductor")
            wait_until(lambda: balancer.silenced, "the end of a silent connection")
            first = nova.api.get_updated_time(row(early, "conductor"))

            def has_outlived_its_ttl() -> bool:
                time.sleep(0.1)
                last_heartbeat = nova.api.get_updated_time(row(early, "conductor"))
                return bool(last_heartbeat - first > datetime.timedelta(seconds=10))

            wait_until(has_outlived_its_ttl, "heartbeats for the service_down_time")
            nova.start(late, "conductor")
            wait_until(lambda: nova.is_up(late, "conductor"), "the later service")
            assert samples.stop() == [True]
        finally:
            nova.close()


def test_a_join_is_seen_although_the_node_of_the_watch_hangs(nova_on_own_cluster: Nova) -> None:
    from roster_openstack.servicegroup import process_state

    nova = nova_on_own_cluster
    nova.driver.join("first", "compute", service(report_interval=1))
    wait_until(lambda: nova.is_up("first"), "up")
    shared = process_state.shared(nova.driver._settings)
    watch: Any = shared.group("compute")._watch
    nova.cluster.freeze(nova.cluster.endpoints.index(watch._node.name))
    host, running = a_host(), service()

    def seen() -> bool:
        if not running.tg.timers:
            nova.driver.join(host, "compute", running)
        running.tg.run()
        try:
            return nova.is_up(host)
        except Exception:
            return False

    # A watch abandons a silent node only after 20 s. The join must be seen sooner, because the
    # driver regularly asks the cluster for changes that its watch has missed.
    until = time.monotonic() + 15
    while not seen():
        assert time.monotonic() < until, "the join was not seen"
        time.sleep(0.05)


def test_the_updated_time_is_the_later_of_the_last_heartbeat_and_the_row(nova: Nova) -> None:
    host, running = a_host(), service()
    nova.api.join(host, "compute", running)
    wait_until(lambda: nova.api.get_updated_time(row(host)) is not None, "a time")
    last_heartbeat = nova.api.get_updated_time(row(host))
    now = datetime.datetime.now(datetime.timezone.utc)
    assert last_heartbeat.utcoffset() == datetime.timedelta(0)
    assert abs(now - last_heartbeat) < datetime.timedelta(minutes=1)
    earlier, later = datetime.datetime(2020, 1, 1), datetime.datetime(2999, 1, 1)
    utc = datetime.timezone.utc
    assert nova.api.get_updated_time(row(host, updated_at=earlier)) >= last_heartbeat
    assert nova.api.get_updated_time(row(host, updated_at=later)) == later.replace(tzinfo=utc)
    aware = datetime.datetime(2999, 1, 1, 2, tzinfo=datetime.timezone(datetime.timedelta(hours=2)))
    assert nova.api.get_updated_time(row(host, updated_at=aware)) == later.replace(tzinfo=utc)
    text = "2999-01-01T00:00:00.000000"
    assert nova.api.get_updated_time(row(host, updated_at=text)) == later.replace(tzinfo=utc)
    assert nova.api.get_updated_time(row("nobody")) is None
    unknown = nova.api.get_updated_time(row("nobody", updated_at=earlier))
    assert unknown == earlier.replace(tzinfo=utc)
    running.tg.run()
    wait_until(lambda: nova.api.get_updated_time(row(host)) > last_heartbeat, "a later report")
    nova.driver.leave(host, "compute")
    later_still = nova.api.get_updated_time(row(host))
    assert later_still is not None and later_still > last_heartbeat, (
        "the time of the last heartbeat stays known"
    )


def test_queries_send_no_requests_and_a_listing_sends_one(
    nova_with_long_ttl: Nova, monkeypatch: pytest.MonkeyPatch
) -> None:
    import urllib3

    nova, host = nova_with_long_ttl, a_host()
    nova.api.join(host, "compute", service())
    wait_until(lambda: nova.is_up(host), "up")
    own_calls: List[str] = []
    here, urlopen = threading.current_thread(), urllib3.HTTPConnectionPool.urlopen

    def counted(self: Any, method: str, url: str, *args: Any, **more: Any) -> Any:
        if threading.current_thread() is here:
            own_calls.append(f"{method} {url}")
        return urlopen(self, method, url, *args, **more)

    monkeypatch.setattr(urllib3.HTTPConnectionPool, "urlopen", counted)
    began = time.perf_counter()
    assert all(nova.is_up(host) for _ in range(10_000))
    each = (time.perf_counter() - began) / 10_000
    assert own_calls == []
    monkeypatch.setattr("roster_openstack.servicegroup.group._TIMES_SECONDS_MAX", 60)
    shared = nova.driver._process_state()
    shared._heartbeat_times.clear()
    monkeypatch.setattr(shared.heartbeat_times("compute"), "_interval", 60)
    for number in range(1_000):
        nova.api.get_updated_time(row(f"host-{number}"))
    assert own_calls == ["GET /v1/apps/nova.compute/instances?limit=10000&heartbeats=true"]
    print(f"\none query: {each * 1e6:.1f} us")
    nova.driver.leave(host, "compute")


def test_a_join_is_seen_soon_in_a_group_of_a_thousand_members(nova_with_long_ttl: Nova) -> None:
    nova = nova_with_long_ttl
    with Client(nova.cluster.endpoints) as client:
        hosts = [a_host() for _ in range(1_000)]
        session = client.open_session(ttl=600).session
        items = [
            {
                **{"op": "register", "app": "nova.compute", "id": f"{host}/1", "ip": "10.0.0.1"},
                **{"port": 0, "session": session, "metadata": {"host": host}},
            }
            for host in hosts
        ]
        client.send(
            Call(
                "POST",
                "/v1/instances:batch",
                body=json_body({"items": items}),
                headers={"Content-Type": "application/json"},
            )
        )
        wait_until(lambda: set(hosts) <= set(nova.driver.get_all("compute")), "a thousand members")
        taken: List[float] = []
        for _ in range(20):
            host = a_host()
            nova.driver.join(host, "compute", service())
            joined = time.perf_counter()
            wait_until(functools.partial(nova.is_up, host), "up")
            taken.append((time.perf_counter() - joined) * 1e3)
            nova.driver.leave(host, "compute")
        client.close_session(session)
    taken.sort()
    print(f"\nfrom the join to the copy: {taken[10]:.1f} ms, worst {taken[-1]:.1f} ms")


def test_a_forked_child_has_its_own_session_and_copy(nova_with_long_ttl: Nova) -> None:
    nova, host, later = nova_with_long_ttl, a_host(), a_host()
    nova.api.join(host, "compute", service())
    wait_until(lambda: nova.is_up(host), "up")
    child = os.fork()
    if child == 0:
        try:
            nova.api.join(host, "compute", service())
            nova.api.join(later, "compute", service())
            # The host `later` joined after the fork, so the child sees it only if the child runs
            # its own watch.
            wait_until(lambda: nova.is_up(later), "an event after the fork")
            os._exit(0 if nova.is_up(host) else 1)
        except BaseException:
            os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    joined = {each["id"]: each["session"] for each in instances(nova) if each["hostname"] == host}
    assert set(joined) == {f"{host}/{os.getpid()}", f"{host}/{child}"}
    assert len(set(joined.values())) == 2
    nova.driver.leave(host, "compute")


def test_a_service_starts_while_roster_is_unavailable_and_joins_later(
    nova_on_own_cluster: Nova, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    nova, host, running = nova_on_own_cluster, a_host(), service()
    nova.cluster.freeze(0)
    nova.cluster.freeze(1)
    nova.api.join(host, "compute", running)
    running.tg.run()
    assert running.model_disconnected
    nova.cluster.thaw(0)
    nova.cluster.thaw(1)

    def reported() -> bool:
        running.tg.run()
        return not running.model_disconnected

    wait_until(reported, "a report")
    messages = [record.getMessage() for record in caplog.records if "connection" in record.message]
    assert len(messages) == 2
    assert messages[0].startswith("Lost connection to Roster for reporting service status")
    assert messages[1] == "Recovered connection to Roster for reporting service status."
    wait_until(lambda: nova.is_up(host), "up")


ASK = """
import sys
from nova import monkey_patch
monkey_patch.patch(backend="threading")
import nova.conf
nova.conf.CONF(["--config-file", sys.argv[1]], project="nova", default_config_files=[])
from nova import servicegroup
api = servicegroup.API()
rows = [{"host": host, "topic": "compute", "updated_at": None} for host in sys.argv[2:]]
results = [api.service_is_up(row) for row in rows], api.get_updated_time(rows[0]) is not None
print(monkey_patch.MONKEY_PATCHED, *results)
"""


@pytest.mark.parametrize("eventlet", [False, True], ids=["threads", "eventlet"])
def test_the_first_query_of_a_process_waits_for_the_list(
    nova_with_long_ttl: Nova, eventlet: bool
) -> None:
    nova, host = nova_with_long_ttl, a_host()
    nova.api.join(host, "compute", service())
    patching = {"OS_NOVA_DISABLE_EVENTLET_PATCHING": "0" if eventlet else "1"}
    result = subprocess.run(
        [sys.executable, "-c", ASK, str(nova.config_file), host, "nobody"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        env={**os.environ, **patching},
    )
    assert result.stdout == f"{eventlet} [True, False] True\n", result.stderr
    nova.driver.leave(host, "compute")


def run_with(directory: Path, config: str, script: str) -> subprocess.CompletedProcess[str]:
    file = directory / "nova.conf"
    file.write_text(config)
    run = f"FILE = {str(file)!r}\n{script}"
    return subprocess.run(
        [sys.executable, "-c", run], capture_output=True, text=True, timeout=120, check=False
    )


MAKE_API = """
import nova.conf
nova.conf.CONF(["--config-file", FILE], project="nova", default_config_files=[])
from nova import servicegroup
print(type(servicegroup.API()._driver).__name__)
"""

ON = "[DEFAULT]\nconfig_source = roster\nservicegroup_driver = roster\n[roster]\ndriver = roster\n"


def test_nova_conf_enables_the_driver(tmp_path: Path) -> None:
    result = run_with(tmp_path, f"{ON}endpoints = 127.0.0.1:1\n", MAKE_API)
    assert result.stdout == "RosterDriver\n", result.stderr


def test_an_incomplete_configuration_is_rejected(tmp_path: Path) -> None:
    result = run_with(tmp_path, "[DEFAULT]\nservicegroup_driver = roster\n", MAKE_API)
    assert result.returncode != 0 and "servicegroup_driver" in result.stderr
    result = run_with(tmp_path, ON, MAKE_API)
    assert result.returncode != 0 and "set endpoints in [roster]" in result.stderr
    result = run_with(tmp_path, f"{ON}endpoints = no address\n", MAKE_API)
    assert result.returncode != 0 and "[roster]: endpoint 'no address' is not" in result.stderr


def test_nova_uses_its_own_driver_by_default(tmp_path: Path) -> None:
    config = "[DEFAULT]\nconfig_source = roster\n[roster]\ndriver = roster\n"
    result = run_with(tmp_path, config, MAKE_API)
    assert result.stdout == "DbDriver\n", result.stderr


def test_applications_without_a_nova_conf_can_enable_the_driver(tmp_path: Path) -> None:
    script = """
import nova.conf
from roster_openstack.servicegroup import enable
enable()
CONF = nova.conf.CONF
CONF([], project="nova", default_config_files=[])
CONF.set_override("servicegroup_driver", "roster")
CONF.set_override("endpoints", ["127.0.0.1:1"], group="roster")
from nova import servicegroup
print(type(servicegroup.API()._driver).__name__)
"""
    result = run_with(tmp_path, "", script)
    assert result.stdout == "RosterDriver\n", result.stderr


def test_reading_nova_conf_does_not_import_nova(tmp_path: Path) -> None:
    script = """
import sys
from oslo_config import cfg
cfg.ConfigOpts()(["--config-file", FILE], default_config_files=[])
print([name for name in ("nova", "roster_client", "eventlet") if name in sys.modules])
"""
    result = run_with(tmp_path, f"{ON}endpoints = 127.0.0.1:1\n", script)
    assert result.stdout == "[]\n", result.stderr
