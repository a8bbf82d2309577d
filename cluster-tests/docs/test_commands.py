"""Types the commands of a page into real shells, as its reader would, and compares what they print with what the page shows.

A `console` block has commands after `$ `, each with its output. A `python` or `sh` block is saved under the name in its first line.
A `text` block is a diagram.
"""

import os
import re
import sys
import time
from pathlib import Path

import pexpect
import pytest

ROOT = Path(__file__).parents[2]
TIMEOUT = 60
PROMPT = re.compile(r"<status (\d+)>")
# These commands run until Ctrl-C, so each gets its own terminal. The page shows the start of their
# output.
STAYS = re.compile(r"roster (dev|demo|run .*[^&])")
# These commands are read-only, and a reader reruns them until the previous step has taken effect.
LOOKS = re.compile(r"(roster instance list|roster app subscribers|roster shards (list|workers)|dig|sort) .*")
# A shell's messages about its background jobs.
JOB_NOTICE = re.compile(r"^\[\d+\].*\n", re.MULTILINE)


def squeezed(text):
    return "\n".join(" ".join(line.split()) for line in text.splitlines() if line.strip())


def pattern(shown):
    """Turns shown output into a pattern. `…` matches anything. Revisions, and counts that uniq prints at the start of a line, match any number."""
    shown = re.sub(r"^ +\d+ ", "COUNT ", shown, flags=re.MULTILINE)
    escaped = re.escape(squeezed(shown)).replace("…", "(?s:.*)").replace("COUNT", r"\d+")
    return re.compile(re.sub(r"\d{16}", r"\\d{16}", escaped))


class Terminal:
    def __init__(self, *command, directory, environment):
        self.shell = pexpect.spawn(
            command[0], [*command[1:], "bash", "--norc", "--noediting"],
            cwd=directory, env=environment, echo=False, encoding="utf-8", timeout=TIMEOUT, dimensions=(50, 200),
        )
        self.finish()

    def finish(self):
        """Waits for the prompt, and returns the exit status and the output."""
        self.shell.expect(PROMPT)
        return int(self.shell.match[1]), JOB_NOTICE.sub("", self.shell.before)

    def run(self, command):
        self.shell.sendline(command)
        return self.finish()

    def start(self, command, shown):
        self.shell.sendline(command)
        printed, deadline = "", time.monotonic() + TIMEOUT
        while not pattern(shown).match(squeezed(printed)):
            line = self.shell.expect(["\n", PROMPT, pexpect.TIMEOUT], timeout=max(0, deadline - time.monotonic()))
            printed += self.shell.before + "\n"
            assert line == 0, f"$ {command}\nshould begin with\n{shown}\nbut printed\n{printed}"


class Reader:
    """A machine named `laptop` with its own network, since the pages use fixed ports. Its processes are killed with it."""

    def __init__(self, home):
        (home / "bin").mkdir()
        (home / "bin/roster").symlink_to(os.environ["ROSTER"])
        self.home = home
        # The tests' own python3 comes first, because it has Roster's client.
        self.environment = {
            "PATH": f"{home}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(home), "TMPDIR": str(home),
            "PS1": "<status $?>", "TERM": "dumb", "NO_COLOR": "1",
        }
        self.staying = []
        self.terminal = self.open("unshare", "--map-root-user", "--net", "--uts", "--pid", "--mount-proc", "--kill-child")
        assert self.terminal.run("ip link set lo up && hostname laptop") == (0, "")

    def open(self, *command):
        return Terminal(*command, directory=self.home, environment=self.environment)

    def open_another(self):
        pid = self.terminal.shell.pid
        shell = Path(f"/proc/{pid}/task/{pid}/children").read_text().strip()
        namespaces = ["--user", "--net", "--uts", "--pid", "--mount"]
        return self.open("nsenter", "--target", shell, *namespaces, "--preserve-credentials", f"--wd={self.home}")

    def type(self, command, shown):
        if STAYS.fullmatch(command):
            self.staying.append(self.open_another())
            self.staying[-1].start(command, shown)
            return
        deadline = time.monotonic() + (TIMEOUT if LOOKS.fullmatch(command) else 0)
        while True:
            status, printed = self.terminal.run(command)
            # `wait` returns the status of a process that was terminated by SIGTERM.
            if status == (143 if "; wait " in command else 0) and pattern(shown).fullmatch(squeezed(printed)):
                print(f"$ {command}\n{printed}", end="")
                return
            assert time.monotonic() < deadline, f"$ {command}\nshould print\n{shown}\nbut ended with {status} after\n{printed}"
            time.sleep(0.2)

    def follow(self, page):
        for language, block in re.findall(r"^```(\w*)\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL):
            if language in ("python", "sh") and block.startswith("# "):
                directory = self.terminal.run("pwd")[1].strip()
                Path(directory, block.split()[1]).write_text(block)
            elif language != "text" and not block.startswith("cargo "):  # CI runs cargo as a separate step
                assert language == "console" and block.startswith("$ "), f"this block would not be tested:\n{block}"
                for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
                    self.type(*step.split("\n", 1))
        for terminal in reversed(self.staying):
            terminal.shell.sendintr()
            status, printed = terminal.finish()
            assert status in (0, 130), printed


@pytest.fixture
def reader(tmp_path_factory):
    reader = Reader(tmp_path_factory.mktemp("home"))
    yield reader
    for terminal in [reader.terminal, *reader.staying]:
        terminal.shell.close(force=True)


def test_readme(reader):
    reader.follow("README.md")


def test_tutorial(reader):
    """The tutorial's last count proves that no call failed: a failure would print a line that the page does not show."""
    reader.follow("docs/start/tutorial.md")


def test_shards_guide(reader):
    reader.follow("docs/guides/shards.md")


def test_traffic_guide(reader):
    reader.follow("docs/guides/traffic.md")


def test_keys_guide(reader):
    reader.follow("docs/guides/keys.md")
