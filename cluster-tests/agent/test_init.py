"""`roster run` as a parent process: signals, start scripts and orphans. docs/guides/run.md compares it with tini."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import TIMEOUT, Cluster, free_ports, wait_until
from conftest import Processes
from processes import HTTP, fetch

AS_PROCESS_1 = ["unshare", "--map-root-user", "--pid", "--mount-proc", "--kill-child"]

# A master and its worker. Each writes the signals that it receives to a file.
RECORDER = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
with open("master" if os.fork() else "worker", "w", buffering=1) as file:
    while True:
        print(signal.sigwaitinfo(signal.valid_signals()).si_signo, file=file)
"""

# A worker with a child. The worker records SIGTERM and keeps running. It is not a shell script,
# because a shell's child can lose a signal to the trap just after the fork.
STUBBORN = """
import os, pathlib, signal, subprocess
subprocess.Popen(["sleep", "2h"])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
pathlib.Path("pid").write_text(str(os.getpid()))
while signal.sigwait([signal.SIGTERM]):
    pathlib.Path("asked").touch()
"""

# A request for /slow blocks until the file `finish` exists.
SHOP = """
import os, time
def app(request, respond):
    if request["PATH_INFO"] == "/slow":
        open("begun", "w").close()
        while not os.path.exists("finish"):
            time.sleep(0.01)
    respond("200 OK", [])
    return [b"done"]
"""


def children(pid: int) -> list[int]:
    found = subprocess.run(["pgrep", "--parent", str(pid)], capture_output=True, text=True)
    return list(map(int, found.stdout.split()))


def pid_in(processes: Processes, name: str) -> int:
    file = processes.directory / name
    return int(wait_until(f"{name} is written", lambda: file.exists() and file.read_text()))


def exists(pid: int) -> bool:
    """Returns whether the process exists, even as a zombie."""
    return Path(f"/proc/{pid}").exists()


def run(cluster: Cluster, *options: str) -> list[str]:
    return [os.environ["ROSTER"], "run", "shop", f"--endpoint=127.0.0.1:{cluster.api['1']}", *options, "--"]


def test_signals_reach_only_the_child_as_with_tini(cluster: Cluster, processes: Processes) -> None:
    names = "HUP USR1 USR2 ALRM STKFLT CONT URG XCPU XFSZ VTALRM PROF WINCH IO PWR RTMIN TERM INT QUIT"
    common = [signal.Signals[f"SIG{name}"] for name in names.split()]

    def recorded(name: str) -> list[int]:
        return list(map(int, (processes.directory / name).read_text().split()))

    def check(init: list[str], more: list[signal.Signals], is_first: bool, has_terminal: bool) -> None:
        what = f"{init[0]}, {is_first=}, {has_terminal=}"
        keyboard, terminal = pty.openpty()
        at_terminal = ["sh", "-c", f'exec setsid --ctty --wait "$@" <>{os.ttyname(terminal)}', "-"]
        start = (AS_PROCESS_1 if is_first else []) + (at_terminal if has_terminal else [])
        # Only a process that is not a session leader can create a session without forking.
        started = processes.start("sh", "-c", '"$@"; exit', "-", *start, *init, sys.executable, "-c", RECORDER)
        wait_until(f"{what}: it runs", lambda: all((processes.directory / name).exists() for name in ("master", "worker")))
        [pid] = children(started.pid)
        [pid] = children(pid) if is_first else [pid]
        [(master, worker)] = [(child, grandchild) for child in children(pid) for grandchild in children(child)]
        try:
            sent: list[int] = []
            for one in common + more:
                os.kill(pid, one)
                sent.append(one)
                wait_until(f"{what}: the master gets {one.name}", lambda: recorded("master") == sent)
            typed = [signal.SIGINT] if has_terminal else []
            if has_terminal:
                os.write(keyboard, b"\x03")
                wait_until(f"{what}: Ctrl-C arrives", lambda: recorded("master") == sent + typed)
            # The highest signal is delivered last, so no other signal is pending once it has
            # arrived.
            os.kill(pid, signal.SIGRTMAX)
            wait_until(f"{what}: nothing came twice", lambda: recorded("master") == sent + typed + [signal.SIGRTMAX])
            os.kill(worker, signal.SIGRTMAX)
            wait_until(f"{what}: the worker got no more", lambda: recorded("worker") == typed + [signal.SIGRTMAX])
        finally:
            for one in filter(exists, (worker, master)):
                os.kill(one, signal.SIGKILL)
        assert started.wait() == 128 + signal.SIGKILL, what
        for name in ("master", "worker"):
            (processes.directory / name).unlink()
        os.close(keyboard)
        os.close(terminal)

    for is_first in (False, True):
        for has_terminal in (False, True):
            check(["tini", "--"], [signal.SIGTSTP], is_first, has_terminal)
            of_jobs = [signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU] if is_first or not has_terminal else []
            check(run(cluster), of_jobs, is_first, has_terminal)


def test_gunicorn_finishes_its_calls_in_a_reload_and_behind_a_start_script(cluster: Cluster, processes: Processes) -> None:
    [port] = free_ports(1)
    processes.file("shop.py", SHOP)
    gunicorn = f"{sys.executable} -m gunicorn --bind=127.0.0.1:{port} --no-control-socket --error-logfile=log shop:app"

    def begin_a_call() -> Future[bytes]:
        for name in ("begun", "finish"):
            (processes.directory / name).unlink(missing_ok=True)
        wait_until("gunicorn responds", lambda: fetch(f"http://127.0.0.1:{port}/"))
        call = ThreadPoolExecutor().submit(lambda: HTTP.open(f"http://127.0.0.1:{port}/slow", timeout=TIMEOUT).read())
        wait_until("the call has begun", (processes.directory / "begun").exists)
        return call

    def finish(call: Future[bytes], signal_name: str) -> None:
        log = processes.directory / "log"
        wait_until(f"gunicorn has got {signal_name}", lambda: f"Handling signal: {signal_name}" in log.read_text())
        processes.file("finish", "")
        assert call.result() == b"done"
        # During a reload, the master handles no signal until the old worker has exited. So that
        # worker must not get the next call.
        wait_until("its worker has exited", lambda: "Worker exiting" in log.read_text())
        log.write_text("")

    running = processes.start(*run(cluster), "sh", "-c", f"exec {gunicorn}")
    call = begin_a_call()
    running.send_signal(signal.SIGHUP)
    finish(call, "hup")
    call = begin_a_call()
    running.terminate()
    finish(call, "term")
    assert running.wait() == 0

    running = processes.start(*run(cluster), "sh", processes.file("start", f"{gunicorn}\necho ended\n"))
    call = begin_a_call()
    running.terminate()
    finish(call, "term")
    assert running.wait() == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    ("script", "stop", "options"),
    [
        ("{}\nexit", signal.SIGQUIT, []),
        ("""exec perl -e 'exit system "bash", "-c", "{}; exit"'""", signal.SIGINT, []),
        ("trap true TERM\n{}\nexit", signal.SIGTERM, ["--signal-all"]),
    ],
    ids=["bash ignores SIGQUIT", "another process starts the shell, as npm does", "a trap waits for the command"],
)
def test_nginx_stops_behind_a_script_that_ignores_the_signal(
    cluster: Cluster, processes: Processes, script: str, stop: signal.Signals, options: list[str]
) -> None:
    [port] = free_ports(1)
    nginx = " ".join(map(str, processes.nginx("web", f"server {{ listen 127.0.0.1:{port}; return 200 hello; }}")))
    running = processes.start(*run(cluster, *options), "bash", processes.file("start", script.format(nginx)))
    wait_until("nginx responds", lambda: fetch(f"http://127.0.0.1:{port}/"))
    running.send_signal(stop)
    assert running.wait(TIMEOUT) == 0


def test_a_script_that_traps_sigterm_gets_sigint_alone(cluster: Cluster, processes: Processes) -> None:
    recorder = processes.file("recorder.py", RECORDER)
    script = f"{sys.executable} {recorder} & trap 'kill -s RTMAX $!' TERM INT; wait; until [ -e end ]; do sleep 0.01; done"
    running = processes.start(*run(cluster, "--stop-timeout=10ms"), "bash", "-c", script)
    master = processes.directory / "master"
    wait_until("it runs", master.exists)
    running.send_signal(signal.SIGINT)
    assert wait_until("the script passes it on", master.read_text).split() == [str(int(signal.SIGRTMAX))]
    processes.file("end", "")
    assert running.wait(TIMEOUT) == 0


def test_a_worker_that_outlives_its_master_is_asked_to_stop_and_then_killed(cluster: Cluster, processes: Processes) -> None:
    master = f"setsid {sys.executable} {processes.file('worker.py', STUBBORN)} & until [ -s pid ]; do sleep 0.01; done; exit 3"
    patient = processes.start(*run(cluster, "--stop-timeout=1h"), "sh", "-c", master)
    wait_until("the worker is asked to stop", (processes.directory / "asked").exists)
    # The worker's child is now an orphan, and exits only if it is signalled too.
    os.kill(pid_in(processes, "pid"), signal.SIGKILL)
    assert patient.wait(TIMEOUT) == 3

    (processes.directory / "pid").unlink()
    assert processes.start(*run(cluster, "--stop-timeout=50ms"), "sh", "-c", master).wait(TIMEOUT) == 3
    assert not exists(pid_in(processes, "pid"))


def test_the_commands_with_which_an_orphan_cleans_up_get_no_signal(cluster: Cluster, processes: Processes) -> None:
    # Each time a check exits, `roster run` looks for new orphans.
    processes.file("clean", ": >checks; until [ $(wc -l <checks) -ge 5 ]; do sleep 0.01; done; touch cleaned")
    worker = processes.file("worker", "trap 'sh clean; exit' TERM; touch runs; while :; do sleep 600 & wait; done")
    options = ["--signal-all", "--check-command=echo >>checks", "--check-interval=10ms"]
    master = f"sh {worker} & until [ -e runs ]; do sleep 0.01; done"
    assert processes.start(*run(cluster, *options), "sh", "-c", master).wait(TIMEOUT) == 0
    assert (processes.directory / "cleaned").exists()


def test_process_1_reaps_orphans_and_leaves_the_checks_their_exit_status(cluster: Cluster, processes: Processes) -> None:
    # If the reaper took a check's exit status, the check would fail with "No child processes".
    check = ["--check-command=echo >>checks", "--check-interval=10ms", "--check-timeout=1m", "--unhealthy-after=1"]
    script = """
        touch checks
        until [ $(wc -l <checks) -ge 50 ]; do orphan=$(sleep 0.01 >/dev/null & echo $!); sleep 0.01; done
        while [ -e /proc/$orphan ]; do sleep 0.01; done
    """
    assert processes.start(*AS_PROCESS_1, *run(cluster, *check), "sh", "-c", script).wait(TIMEOUT) == 0
    assert "No child processes" not in (processes.directory / "0.log").read_text()


@pytest.mark.parametrize("is_agent", [False, True], ids=["run", "agent"])
def test_process_1_without_a_command_reaps_what_checks_leave(cluster: Cluster, processes: Processes, is_agent: bool) -> None:
    check = "if [ -s pid ]; then [ -e /proc/$(cat pid) ] || touch reaped; else sleep 600 & echo $! >pid; fi"
    file = processes.file("agent.toml", f'[[service]]\nname = "shop"\ncheck = [{{ command = ["sh", "-c", "{check}"], interval = "10ms" }}]')
    agent = [os.environ["ROSTER"], "agent", f"--endpoint=127.0.0.1:{cluster.api['1']}", "--no-listen", f"--file={file}"]
    processes.start(*AS_PROCESS_1, *(agent if is_agent else run(cluster, f"--check-command={check}", "--check-interval=10ms")))
    wait_until("the orphan is gone", (processes.directory / "reaped").exists)


def test_the_child_keeps_the_limit_of_open_files(cluster: Cluster, processes: Processes) -> None:
    # Applications that use select() rely on a low limit.
    assert processes.start("prlimit", "--nofile=500:", *run(cluster), "sh", "-c", "test $(ulimit -n) = 500").wait() == 0
