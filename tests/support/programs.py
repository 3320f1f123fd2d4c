"""Runs other programs for tests."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
GO_BUILD = "CGO_ENABLED=0 GOGC=400 go build -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w'"
"""It has the options of tools/get.sh, so Go finds its standard library compiled. It does not optimize the rest."""


def run_program(
    command: Sequence[Any], expect: int | None = 0, **how: Any
) -> subprocess.CompletedProcess[str]:
    """Fails with the program's output unless it exits with ``expect``; None accepts any code."""
    ran = subprocess.run(command, capture_output=True, text=True, check=False, **how)
    assert expect in (None, ran.returncode), f"{command}: {ran.returncode}\n{ran.stdout}\n{ran.stderr}"
    return ran


def tool(script: str, *arguments: str) -> str:
    """Returns the path of the program that this script of tools/ fetches."""
    return run_program([ROOT / "tools" / script, *arguments]).stdout.strip()


def children(pid: int) -> list[int]:
    return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
