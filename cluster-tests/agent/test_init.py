"""`roster run` as the parent of a program: signals, start scripts and orphans. docs/guides/run.md compares it with tini."""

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
from conftest import HTTP, Programs, fetch

AS_PROCESS_1 = ["unshare", "--map-root-user", "--pid", "--mount-proc", "--kill-child"]

# A master and its worker, each of which writes the signals that it gets into a file.
RECORDER = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
with open("master" if os.fork() else "worker", "w", buffering=1) as file:
    while True:
        print(signal.sigwaitinfo(signal.valid_signals()).si_signo, file=file)
"""

# A worker with a child, which notes SIGTERM and goes on. It is no shell, whose child can lose a signal to the trap just after its fork.
STUBBORN = """
import os, pathlib, signal, subprocess
subprocess.Popen(["sleep", "2h"])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
pathlib.Path("pid").write_text(str(os.getpid()))
while signal.sigwait([signal.SIGTERM]):
    pathlib.Path("asked").touch()
"""

# A call of /slow lasts until the file `finish` exists.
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


def pid_in(programs: Programs, name: str) -> int:
    file = programs.directory / name
    return int(wait_until(f"{name} is written", lambda: file.exists() and file.read_text()))


def exists(pid: int) -> bool:
    """Also true for a zombie."""
    return Path(f"/proc/{pid}").exists()


def run(cluster: Cluster, *options: str) -> list[str]:
    return [os.environ["ROSTER"], "run", "shop", f"--endpoint=127.0.0.1:{cluster.api['1']}", *options, "--"]


def test_signals_reach_the_program_alone_as_with_tini(cluster: Cluster, programs: Programs) -> None:
    names = "HUP USR1 USR2 ALRM STKFLT CONT URG XCPU XFSZ VTALRM PROF WINCH IO PWR RTMIN TERM INT QUIT"
    common = [signal.Signals[f"SIG{name}"] for name in names.split()]

    def recorded(name: str) -> list[int]:
        return list(map(int, (programs.directory / name).read_text().split()))

    def check(init: list[str], more: list[signal.Signals], is_first: bool, has_terminal: bool) -> None:
        what = f"{init[0]}, {is_first=}, {has_terminal=}"
        keyboard, terminal = pty.openpty()
        at_terminal = ["sh", "-c", f'exec setsid --ctty --wait "$@" <>{os.ttyname(terminal)}', "-"]
        start = (AS_PROCESS_1 if is_first else []) + (at_terminal if has_terminal else [])
        # Only a process that leads no session can open one without a fork.
        started = programs.start("sh", "-c", '"$@"; exit', "-", *start, *init, sys.executable, "-c", RECORDER)
        wait_until(f"{what}: it runs", lambda: all((programs.directory / name).exists() for name in ("master", "worker")))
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
            # The highest signal is handled last, so nothing else is on its way.
            os.kill(pid, signal.SIGRTMAX)
            wait_until(f"{what}: nothing came twice", lambda: recorded("master") == sent + typed + [signal.SIGRTMAX])
            os.kill(worker, signal.SIGRTMAX)
            wait_until(f"{what}: the worker got no more", lambda: recorded("worker") == typed + [signal.SIGRTMAX])
        finally:
            for one in filter(exists, (worker, master)):
                os.kill(one, signal.SIGKILL)
        assert started.wait() == 128 + signal.SIGKILL, what
        for name in ("master", "worker"):
            (programs.directory / name).unlink()
        os.close(keyboard)
        os.close(terminal)

    for is_first in (False, True):
        for has_terminal in (False, True):
            check(["tini", "--"], [signal.SIGTSTP], is_first, has_terminal)
            of_jobs = [signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU] if is_first or not has_terminal else []
            check(run(cluster), of_jobs, is_first, has_terminal)


def test_gunicorn_finishes_its_calls_in_a_reload_and_behind_a_start_script(cluster: Cluster, programs: Programs) -> None:
    [port] = free_ports(1)
    programs.file("shop.py", SHOP)
    gunicorn = f"{sys.executable} -m gunicorn --bind=127.0.0.1:{port} --no-control-socket --error-logfile=log shop:app"

    def begin_a_call() -> Future[bytes]:
        for name in ("begun", "finish"):
            (programs.directory / name).unlink(missing_ok=True)
        wait_until("gunicorn answers", lambda: fetch(f"http://127.0.0.1:{port}/"))
        call = ThreadPoolExecutor().submit(lambda: HTTP.open(f"http://127.0.0.1:{port}/slow", timeout=TIMEOUT).read())
        wait_until("the call has begun", (programs.directory / "begun").exists)
        return call

    def finish(call: Future[bytes], signal_name: str) -> None:
        log = programs.directory / "log"
        wait_until(f"gunicorn has got {signal_name}", lambda: f"Handling signal: {signal_name}" in log.read_text())
        programs.file("finish", "")
        assert call.result() == b"done"
        # In a reload, the master takes no signal until the old worker has ended, so that one must not get the next call.
        wait_until("its worker has ended", lambda: "Worker exiting" in log.read_text())
        log.write_text("")

    running = programs.start(*run(cluster), "sh", "-c", f"exec {gunicorn}")
    call = begin_a_call()
    running.send_signal(signal.SIGHUP)
    finish(call, "hup")
    call = begin_a_call()
    running.terminate()
    finish(call, "term")
    assert running.wait() == 0

    running = programs.start(*run(cluster), "sh", programs.file("start", f"{gunicorn}\necho ended\n"))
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
    ids=["bash ignores SIGQUIT", "a program starts the shell, as npm does", "a trap waits for the command"],
)
def test_nginx_stops_behind_a_script_that_sits_the_signal_out(
    cluster: Cluster, programs: Programs, script: str, stop: signal.Signals, options: list[str]
) -> None:
    [port] = free_ports(1)
    nginx = " ".join(map(str, programs.nginx("web", f"server {{ listen 127.0.0.1:{port}; return 200 hello; }}")))
    running = programs.start(*run(cluster, *options), "bash", programs.file("start", script.format(nginx)))
    wait_until("nginx answers", lambda: fetch(f"http://127.0.0.1:{port}/"))
    running.send_signal(stop)
    assert running.wait(TIMEOUT) == 0


def test_a_script_that_traps_sigterm_gets_sigint_alone(cluster: Cluster, programs: Programs) -> None:
    recorder = programs.file("recorder.py", RECORDER)
    script = f"{sys.executable} {recorder} & trap 'kill -s RTMAX $!' TERM INT; wait; until [ -e end ]; do sleep 0.01; done"
    running = programs.start(*run(cluster, "--stop-timeout=10ms"), "bash", "-c", script)
    master = programs.directory / "master"
    wait_until("it runs", master.exists)
    running.send_signal(signal.SIGINT)
    assert wait_until("the script passes it on", master.read_text).split() == [str(int(signal.SIGRTMAX))]
    programs.file("end", "")
    assert running.wait(TIMEOUT) == 0


def test_a_worker_that_outlives_its_master_is_asked_to_stop_and_then_killed(cluster: Cluster, programs: Programs) -> None:
    master = f"setsid {sys.executable} {programs.file('worker.py', STUBBORN)} & until [ -s pid ]; do sleep 0.01; done; exit 3"
    patient = programs.start(*run(cluster, "--stop-timeout=1h"), "sh", "-c", master)
    wait_until("the worker is asked to stop", (programs.directory / "asked").exists)
    # Its child is an orphan now, and ends only if it is asked too.
    os.kill(pid_in(programs, "pid"), signal.SIGKILL)
    assert patient.wait(TIMEOUT) == 3

    (programs.directory / "pid").unlink()
    assert programs.start(*run(cluster, "--stop-timeout=50ms"), "sh", "-c", master).wait(TIMEOUT) == 3
    assert not exists(pid_in(programs, "pid"))


def test_the_commands_with_which_an_orphan_cleans_up_get_no_signal(cluster: Cluster, programs: Programs) -> None:
    # The end of each check makes `roster run` look for new orphans.
    programs.file("clean", ": >checks; until [ $(wc -l <checks) -ge 5 ]; do sleep 0.01; done; touch cleaned")
    worker = programs.file("worker", "trap 'sh clean; exit' TERM; touch runs; while :; do sleep 600 & wait; done")
    options = ["--signal-all", "--check-command=echo >>checks", "--check-interval=10ms"]
    master = f"sh {worker} & until [ -e runs ]; do sleep 0.01; done"
    assert programs.start(*run(cluster, *options), "sh", "-c", master).wait(TIMEOUT) == 0
    assert (programs.directory / "cleaned").exists()


def test_process_1_reaps_orphans_and_leaves_the_checks_their_exit_status(cluster: Cluster, programs: Programs) -> None:
    # A check's result is "No child processes" if its exit status was taken.
    check = ["--check-command=echo >>checks", "--check-interval=10ms", "--check-timeout=1m", "--unhealthy-after=1"]
    script = """
        touch checks
        until [ $(wc -l <checks) -ge 50 ]; do orphan=$(sleep 0.01 >/dev/null & echo $!); sleep 0.01; done
        while [ -e /proc/$orphan ]; do sleep 0.01; done
    """
    assert programs.start(*AS_PROCESS_1, *run(cluster, *check), "sh", "-c", script).wait(TIMEOUT) == 0
    assert "No child processes" not in (programs.directory / "0.log").read_text()


@pytest.mark.parametrize("is_agent", [False, True], ids=["run", "agent"])
def test_process_1_without_a_program_reaps_what_checks_leave(cluster: Cluster, programs: Programs, is_agent: bool) -> None:
    check = "if [ -s pid ]; then [ -e /proc/$(cat pid) ] || touch reaped; else sleep 600 & echo $! >pid; fi"
    file = programs.file("agent.toml", f'[[service]]\nname = "shop"\ncheck = [{{ command = ["sh", "-c", "{check}"], interval = "10ms" }}]')
    agent = [os.environ["ROSTER"], "agent", f"--endpoint=127.0.0.1:{cluster.api['1']}", "--no-listen", f"--file={file}"]
    programs.start(*AS_PROCESS_1, *(agent if is_agent else run(cluster, f"--check-command={check}", "--check-interval=10ms")))
    wait_until("the orphan is gone", (programs.directory / "reaped").exists)


def test_the_program_keeps_the_limit_of_open_files(cluster: Cluster, programs: Programs) -> None:
    # Programs that use select() rely on a low one.
    assert programs.start("prlimit", "--nofile=500:", *run(cluster), "sh", "-c", "test $(ulimit -n) = 500").wait() == 0
