"""An operator's shell on a host of its own, in the folder of the tutorial's application."""

from __future__ import annotations

import json
import os
import subprocess
from collections import Counter
from typing import Any

import pytest

from tests.support.hosts import Hosts
from tests.support.procedures import listing

ON_HOSTS = [
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can make hosts"),
]
# A host reaches no package index. Its environment has the dependencies already, and those for the build.
_PIP = 'pip() { python -m pip "$@" --no-index --no-build-isolation --no-compile; }\n'


class Terminal:
    """The applications of all hosts write to one outbox. ``expected``: what must be there in the end.

    ``profile``: what the shell runs before each command."""

    def __init__(self, hosts: Hosts, number: int = 1) -> None:
        self.hosts = hosts
        self.number = number
        self.folder = hosts.add(number)
        self.profile = _PIP
        self.handler = "letters.send"
        self.expected: list[str] = []
        self._outbox = self.folder.parent / "outbox.txt"
        self._outbox.touch()
        (self.folder / "outbox.txt").symlink_to(self._outbox)
        (self.folder / "letters.py").write_text(listing("start/tutorial.md", "1. An application"))

    def run(self, line: str, expect: int = 0) -> str:
        return self.hosts.run(
            self.number, "bash", "-eo", "pipefail", "-c", self.profile + line, expect=expect
        )

    def start(self, line: str) -> subprocess.Popen[str]:
        """Starts a command that does not end by itself. It ends with the hosts."""
        return self.hosts.start(self.number, "bash", "-c", self.profile + line)

    def ask(self, arguments: str) -> Any:
        return json.loads(self.run(f"oncekeeper {arguments} --json"))

    def send(self, count: int = 24, **body: object) -> None:
        names = [f"{self.number}-{len(self.expected) + each}" for each in range(count)]
        lines = [json.dumps({"handler": self.handler, "body": {"to": name} | body}) for name in names]
        (self.folder / "letters.jsonl").write_text("\n".join(lines))
        self.run("oncekeeper submit --file letters.jsonl")
        self.expected += names

    def sent(self) -> Counter[str]:
        return Counter(self._outbox.read_text().splitlines())

    def wait_idle(self) -> None:
        self.run("oncekeeper wait --idle --timeout 120")

    def each_letter_was_sent_once(self, *others: Terminal) -> None:
        self.send()
        self.wait_idle()
        assert self.sent() == Counter(name for each in (self, *others) for name in each.expected)
