"""Tasks of a Java class end as the class says it, are interrupted at the end of their time, and fail by kind."""

from __future__ import annotations

import re
import sys
import zipfile
from pathlib import Path

import pytest

from oncekeeper.worker.messages import Ended, Mode, Part
from tests.support.foreign_code import c_library, java_classes
from tests.support.programs import run_program
from tests.support.worker_pool import bench, body

APPLICATION = """
from oncekeeper import App, JavaClass, java_error

app = App("shop", absent_after=0)
works = JavaClass("Works", "works.jar")


@app.task(on_doubt=works, retry_on=java_error("java.io.IOException"))
@works.handler
def act(how: str, greeting: str = "Hello") -> object: ...
"""
WORKS = """
import java.io.FileNotFoundException;
import java.nio.file.Files;
import java.nio.file.Path;
import oncekeeper.Handler;

public class Works implements Handler {
    public String handle(Task task) throws Exception {
        String how = task.arguments().replaceAll(".*\\"how\\":\\"([^\\"]+)\\".*", "$1");
        switch (how) {
            case "answer":
                return task.arguments();
            case "loader":
                return "" + (Thread.currentThread().getContextClassLoader() != null);
            case "talk":
                return "no JSON";
            case "half":
                return "\\"\\uD800\\"";
            case "lose":
                throw new FileNotFoundException("no such order");
            case "break":
                throw new IllegalStateException("a defect");
            case "doubt":
                throw new InDoubt("the bank did not answer");
            case "sleep":
                Thread.sleep(60_000);
                return null;
            case "wait":
                while (!Files.exists(Path.of("go"))) Thread.sleep(10);
                return null;
            default: // goes on to its end, although it is interrupted
                while (!Thread.currentThread().isInterrupted()) Thread.onSpinWait();
                return "\\"late\\"";
        }
    }

    public Boolean check(Task task) {
        return task.fence() == 5 ? task.arguments().contains("Zo\\u00eb") : null;
    }
}
"""

LOAD = """
from oncekeeper import ApplicationError, JavaClass, NativeLibrary

for code in (
    NativeLibrary("none.so"),
    NativeLibrary("text.so"),
    NativeLibrary("half.so"),
    JavaClass("Works", "none.jar"),
    JavaClass("Works", "works.jar"),
    JavaClass("Plain", "works.jar"),
    JavaClass("Broken", "works.jar"),
    JavaClass("Newer", "works.jar"),
):
    try:
        code.load()
    except ApplicationError as error:
        print(error)
"""


def told(part: Part) -> tuple[Ended, str, tuple[bytes, ...] | None]:
    return part.ended, part.error, part.results


@pytest.mark.nightly
async def test_tasks_end_as_the_java_class_says(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "Works.java").write_text(WORKS)
    java_classes(tmp_path / "works.jar", tmp_path / "Works.java")

    async with bench(tmp_path / "work", app="shop:app", app_dir=tmp_path) as it:

        async def run(how: str) -> tuple[Ended, str, tuple[bytes, ...] | None]:
            (part,) = await it.run("shop.act", body(how=how))
            return told(part)

        answer = b'{"how":"answer","greeting":"Hello"}'
        assert await run("answer") == (Ended.DONE, "", (answer,))
        assert await run("loader") == (Ended.DONE, "", (b"true",))
        for how in "talk", "half":
            ended, note, _ = await run(how)
            assert (ended, "the result was dropped" in note) == (Ended.DONE, True)
        lost = "java.io.FileNotFoundException: no such order"
        assert await run("lose") == (Ended.RAISED, lost, None)
        assert await run("break") == (Ended.INVALID, "java.lang.IllegalStateException: a defect", None)
        assert await run("doubt") == (Ended.CRASHED, "InDoubt: the bank did not answer", None)
        assert "at Works.handle(Works.java" in it.reports[-2].parts[0].trace
        waits = it.submit("shop.act", [body(how="wait")], start=10)  # so the process is not killed yet
        number = it.submit("shop.act", [body(how="work")], start=11, ttr_ms=200)
        assert told(*await it.ends(number, 1)) == (Ended.DONE, "", (b'"late"',))
        number = it.submit("shop.act", [body(how="sleep")], start=12, ttr_ms=200)
        (tmp_path / "go").touch()
        assert [part.ended for part in await it.ends(waits, 1)] == [Ended.DONE]
        assert [part.ended for part in await it.ends(number, 1)] == [Ended.TIMED_OUT]
        for how, expected in ("Zo\u00eb", Ended.TRUE), ("x", Ended.FALSE):
            assert await it.states("shop.act", body(how=how), mode=Mode.CHECK) == [expected]


@pytest.mark.nightly
def test_code_that_cannot_run_tasks_is_refused_by_name(tmp_path: Path) -> None:
    (tmp_path / "Plain.java").write_text("public class Plain {}")
    (tmp_path / "Broken.java").write_text("public abstract class Broken implements oncekeeper.Handler {}")
    java_classes(tmp_path / "works.jar", tmp_path / "Plain.java", tmp_path / "Broken.java")
    with zipfile.ZipFile(tmp_path / "works.jar", "a") as jar:  # as if a future Java had compiled it
        jar.writestr("Newer.class", jar.read("Plain.class")[:6] + b"\x01\x00" + jar.read("Plain.class")[8:])
    (tmp_path / "half.c").write_text("int oncekeeper_handle(void) { return 0; }")
    c_library(tmp_path / "half.c", tmp_path / "half.so")
    (tmp_path / "text.so").write_text("no library")
    (tmp_path / "load.py").write_text(LOAD)
    done = run_program([sys.executable, "load.py"], cwd=tmp_path)
    *lines, newer = done.stdout.replace(str(tmp_path), "FOLDER").splitlines()
    assert re.fullmatch(r"JavaClass\('Newer'\): .*version 256.*Name a newer Java in JAVA_HOME", newer)
    assert lines == [
        "NativeLibrary('none.so') cannot be loaded: FOLDER/none.so: cannot open shared object file: No such file "
        "or directory",
        "NativeLibrary('text.so') cannot be loaded: FOLDER/text.so: file too short",
        "NativeLibrary('half.so') has no function oncekeeper_check: oncekeeper.h says which ones it must have",
        "JavaClass('Works'): there is no FOLDER/none.jar",
        "JavaClass('Works'): Class Works is not found in works.jar",
        "JavaClass('Plain') does not implement oncekeeper.Handler",
        "JavaClass('Broken'): its constructor without parameters failed: java.lang.InstantiationException: Broken",
    ]
