"""Builds code in other languages, as the examples say it. Without a compiler, the test is skipped by name."""

from __future__ import annotations

import functools
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import run_program

BRIEF = "-J-XX:TieredStopAtLevel=1"  # a tool of Java that runs for a second gains nothing from more


def _compiler(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"there is no {name}")
    return found


@functools.cache
def header_folder() -> str:
    command = [sys.executable, "-m", "oncekeeper.foreign"]
    return run_program(command).stdout.strip()


def c_library(source: Path, library: Path) -> None:
    options = ["-shared", "-fPIC", "-Wall", "-Werror", "-I", header_folder()]
    subprocess.run([_compiler("cc"), *options, "-o", library, source], check=True)


def rust_library(source: Path, library: Path) -> None:
    (edition,) = re.findall(r"--edition (\d+)", source.read_text())  # it differs among releases
    options = ["--edition", edition, "--crate-type", "cdylib", "-D", "warnings"]
    subprocess.run([_compiler("rustc"), *options, "-o", library, source], check=True)


def java_classes(jar: Path, *sources: Path) -> None:
    classes = jar.with_suffix(".classes")
    interface = Path(header_folder(), "Handler.java")
    subprocess.run(
        [_compiler("javac"), BRIEF, "-Xlint:all,-serial", "-d", classes, interface, *sources], check=True
    )
    subprocess.run([_compiler("jar"), BRIEF, "--create", "--file", jar, "-C", classes, "."], check=True)
