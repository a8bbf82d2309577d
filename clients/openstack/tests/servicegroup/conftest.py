"""Nova's ``servicegroup.API`` in this process, on a cluster of real nodes."""

from __future__ import annotations

import importlib.util
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Callable, Dict, Iterator, List, Tuple

import pytest

from . import cluster as clusters
from .cluster import Cluster

# Without nova, these test files cannot be imported, so pytest must not collect them. The missing
# nova still shows in the results, because test_servicegroup.py is reported as skipped.
if importlib.util.find_spec("nova") is None:
    collect_ignore = [
        *("test_local_copy.py", "test_options.py", "test_registrar.py", "test_heartbeat_times.py")
    ]

SERVICE_SCRIPT = Path(__file__).parent / "program" / "service_process.py"


class Timers:
    """The timers of a service. They run only when a test calls :meth:`run`."""

    def __init__(self) -> None:
        self.timers: List[Tuple[float, Callable[..., None], List[Any], float]] = []

    def add_timer_args(
        self, interval: float, callback: Callable[..., None], args: List[Any], initial_delay: float
    ) -> None:
        self.timers.append((interval, callback, args, initial_delay))

    def run(self) -> None:
        for _, callback, args, _ in self.timers:
            callback(*args)


def service(topic: str = "compute", report_interval: float = 1) -> Any:
    """Returns a stand-in for a nova service, whose timers do not run automatically."""
    return SimpleNamespace(
        binary=f"nova-{topic}",
        topic=topic,
        report_interval=report_interval,
        tg=Timers(),
        model_disconnected=False,
        stop=lambda: None,
    )


def row(host: str, topic: str = "compute", **more: Any) -> Dict[str, Any]:
    """Returns the row of a service in nova's database."""
    return {"host": host, "topic": topic, "binary": f"nova-{topic}", "updated_at": None, **more}


class Nova:
    """Nova's ``servicegroup.API`` on a Roster cluster. Also runs a test's Nova processes."""

    def __init__(
        self, cluster: Any, directory: Path, service_down_time: int = 3, options: str = ""
    ) -> None:
        import nova.conf
        from nova import servicegroup

        self.cluster = cluster
        self.closed = False
        self.conf = nova.conf.CONF
        self._directory = directory
        self._processes: List[subprocess.Popen[bytes]] = []
        self.config_file = directory / "nova.conf"
        self.config_file.write_text(
            "[DEFAULT]\n"
            "config_source = roster\n"
            "servicegroup_driver = roster\n"
            f"service_down_time = {service_down_time}\n"
            "report_interval = 1\n"
            "[roster]\n"
            "driver = roster\n"
            "shuffle_endpoints = false\n"
            f"endpoints = {','.join(cluster.endpoints)}\n{options}"
        )
        self.conf(["--config-file", str(self.config_file)], project="nova", default_config_files=[])
        self.api = servicegroup.API()

    @property
    def driver(self) -> Any:
        return self.api._driver

    def is_up(self, host: str, topic: str = "compute") -> bool:
        return bool(self.api.service_is_up(row(host, topic)))

    def start(
        self, host: str, topic: str = "compute", workers: int = 1, eventlet: bool = False
    ) -> subprocess.Popen[bytes]:
        """Starts a Nova service process for this host, which joins the service group ``topic``."""
        patching = {"OS_NOVA_DISABLE_EVENTLET_PATCHING": "0" if eventlet else "1"}
        with open(self._directory / f"{host}-{len(self._processes)}.log", "wb") as log:
            process = subprocess.Popen(
                [
                    *(sys.executable, str(SERVICE_SCRIPT), str(self.config_file)),
                    *(host, topic, str(workers)),
                ],
                stdout=log,
                stderr=log,
                env={**os.environ, **patching},
                # A process group of its own, so that its workers can be killed with it.
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        """Kills a service process with all its workers, like a power failure."""
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        process.wait()

    def close(self) -> None:
        from roster_openstack.servicegroup import process_state

        self.closed = True
        for each in self._processes:
            self.kill(each)
        for shared in list(process_state._states.get().values()):
            shared.close()
        process_state._states.get().clear()
        self.conf.reset()


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster for tests that do not stop nodes."""
    if not clusters.BINARY:
        pytest.skip("ROSTER_BINARY is not set")
    pytest.importorskip("nova", reason="nova is not installed")
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def nova(shared_cluster: Cluster, tmp_path: Path) -> Iterator[Nova]:
    nova = Nova(shared_cluster, tmp_path)
    yield nova
    nova.close()


@pytest.fixture
def nova_with_long_ttl(shared_cluster: Cluster, tmp_path: Path) -> Iterator[Nova]:
    """Nova with a ``service_down_time`` that is longer than any test."""
    nova = Nova(shared_cluster, tmp_path, service_down_time=600)
    yield nova
    nova.close()


@pytest.fixture
def nova_on_own_cluster(tmp_path: Path) -> Iterator[Nova]:
    """Nova on a cluster whose nodes the test may stop."""
    if not clusters.BINARY:
        pytest.skip("ROSTER_BINARY is not set")
    pytest.importorskip("nova", reason="nova is not installed")
    with Cluster(tmp_path) as cluster:
        nova = Nova(cluster, tmp_path)
        yield nova
        nova.close()
