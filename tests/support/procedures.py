"""Reads the commands of the operator's pages, and runs them on hosts of their own."""

from __future__ import annotations

import re

from tests.support.docs import DOCS
from tests.support.hosts import Hosts


def listing(page: str, heading: str, example: int = 0) -> str:
    """Returns the text of an example under this heading."""
    section = (DOCS / page).read_text().partition(f"# {heading}\n")[2]
    return section.split("```")[1 + 2 * example].partition("\n")[2]


def procedure(page: str, heading: str, example: int = 0) -> list[str]:
    """Returns the commands of an example under this heading."""
    return commands_of(listing(page, heading, example))


def commands_of(example: str) -> list[str]:
    """Returns the commands without their comments. A line that ends with a backslash or a pipe goes on in the next
    one."""
    commands = re.findall(r"^\$ ((?:.*[\\|]\n)*.*?)(?: +#.*)?$", example, re.M)
    assert commands
    return commands


def follow(hosts: Hosts, number: int, command: str) -> str:
    """Runs a command, and on other hosts the commands that it prints for them. Returns what it said."""
    process = hosts.start(number, *command.split())
    said = ""
    joining = []
    other = 0
    assert process.stdout is not None
    for line in process.stdout:
        said += line
        if found := re.match(r"# n\d+, 10\.0\.0\.(\d+)", line):
            other = int(found[1])
        elif line.startswith("oncekeeper node join"):
            joining.append(hosts.start(other, *line.split()))
    assert process.wait() == 0, said
    for each in joining:
        assert each.wait(120) == 0, each.communicate()[0]
    return said
