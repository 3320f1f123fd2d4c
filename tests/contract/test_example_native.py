"""The examples with handlers in C, Rust and Java, while their process dies on both sides of the effect."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually_async
from oncekeeper.node.pools.events import Printed
from oncekeeper.worker.messages import Ended, Mode
from tests.support.foreign_code import c_library, java_classes, rust_library
from tests.support.worker_pool import bench, body

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
DEADLY_RENAME = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

int rename(const char *from, const char *to) {
    int (*real)(const char *, const char *) = dlsym(RTLD_NEXT, "rename");
    if (strstr(to, ".letter") == NULL) return real(from, to);
    if (mkdir("died before", 0777) == 0) abort();
    if (real(from, to) != 0) return -1;
    if (mkdir("died after", 0777) == 0) abort();
    return 0;
}
"""


def in_c(folder: Path) -> None:
    c_library(EXAMPLES / "native" / "post.c", folder / "libpost.so")


def in_rust(folder: Path) -> None:
    rust_library(EXAMPLES / "native" / "post.rs", folder / "libpost.so")


def in_java(folder: Path) -> None:
    java_classes(folder / "post.jar", EXAMPLES / "java" / "PostOffice.java")


TALKS = """
#include <stdio.h>
#include "oncekeeper.h"

int oncekeeper_handle(const struct oncekeeper_task *task, char **answer) {
    (void)answer;
    return printf("task %s\\n", task->id) < 0;
}
int oncekeeper_check(const struct oncekeeper_task *task) { return task->fence == 0; }
void oncekeeper_release(char *answer) { (void)answer; }
"""


@pytest.mark.nightly
async def test_what_a_library_prints_is_shown_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    (tmp_path / "talks.c").write_text(TALKS)
    c_library(tmp_path / "talks.c", tmp_path / "libpost.so")
    (tmp_path / "letters.py").write_text((EXAMPLES / "native" / "letters.py").read_text())
    async with bench(tmp_path / "work", app="letters:app", app_dir=tmp_path) as it:
        assert await it.states("letters.send", body(to="ann")) == [Ended.DONE]

        def told() -> list[str]:
            return [each.line.text for each in it.events if isinstance(each, Printed)]

        await eventually_async("the line comes while the worker lives", lambda: "task 1" in told())


@pytest.mark.nightly
@pytest.mark.parametrize(("build", "application"), [(in_c, "native"), (in_rust, "native"), (in_java, "java")])
async def test_a_crash_costs_one_process_and_the_check_knows_what_happened(
    build: Callable[[Path], None], application: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    build(tmp_path)
    code = (EXAMPLES / application / "letters.py").read_text()
    # The crash then puts only one task in doubt.
    (tmp_path / "letters.py").write_text(code.replace("@app.task(", '@app.task(kind="cpu", '))
    (tmp_path / "deadly.c").write_text(DEADLY_RENAME)
    c_library(tmp_path / "deadly.c", tmp_path / "deadly.so")
    monkeypatch.setenv("LD_PRELOAD", str(tmp_path / "deadly.so"))
    monkeypatch.chdir(tmp_path)

    async with bench(tmp_path / "work", app="letters:app", app_dir=tmp_path) as it:
        ann = body(to="ann")
        bob = body(to="bob")
        # The process dies in the first task. The second had not started, so it is not in doubt.
        assert await it.states("letters.send", ann, bob) == [Ended.CRASHED, Ended.NOT_STARTED]
        assert await it.states("letters.send", ann, mode=Mode.CHECK) == [Ended.FALSE]
        assert await it.states("letters.send", ann) == [Ended.CRASHED]
        assert await it.states("letters.send", ann, mode=Mode.CHECK) == [Ended.TRUE]
        assert os.listdir(tmp_path).count("1.letter") == 1
        (sent,) = await it.run("letters.send", bob, start=2)
        assert (sent.ended, sent.results) == (Ended.DONE, (b'"sent"',))
        (refused,) = await it.run("letters.send", body(to=""), start=3)
        assert (refused.ended, refused.error) == (Ended.INVALID, "GiveUp: a letter needs an address")
    assert {path.name: path.read_text() for path in tmp_path.glob("*.letter")} == {
        "1.letter": "Dear ann\n",
        "2.letter": "Dear bob\n",
    }
