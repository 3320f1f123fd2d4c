"""The examples whose handlers are written in other languages, while their servers are killed."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

import playwright
import pytest

from oncekeeper import Endpoint, GiveUp
from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.fetch import find_java, get_jars
from oncekeeper.context import CurrentTask
from oncekeeper.endpoint import EndpointError
from oncekeeper.errors import AlreadyExecuted
from oncekeeper.handlers import Running
from tests.support.cli_shop import oncekeeper
from tests.support.places import both_places, cluster_up
from tests.support.programs import GO_BUILD

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "any_language"
NODE_JS = Path(playwright.__file__).parent / "driver" / "node"
SECRET = "only for this test"
LETTERS = 400
KILLS = 5


class PostOffice:
    def __init__(
        self, folder: Path, program: Sequence[str | Path] = (NODE_JS, EXAMPLE / "server.js")
    ) -> None:
        self._program = program
        self._letters = folder / "letters"
        self._letters.mkdir()
        self._out = folder / "server.txt"
        self.port = 0
        self.start()

    def start(self) -> None:
        with self._out.open("wb") as out:
            command = [*self._program, str(self.port), self._letters]
            self._process = subprocess.Popen(command, stdout=out, stderr=out)
        eventually("the server listens", lambda: "listening" in self._out.read_text(), 200)
        self.port = int(re.findall(r"port (\d+)", self._out.read_text())[0])

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def sent(self) -> list[str]:
        return sorted(each.read_text() for each in self._letters.glob("*.letter"))


@both_places
@pytest.mark.nightly
def test_each_letter_is_written_although_the_server_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_remote: bool
) -> None:
    monkeypatch.setenv("POST_OFFICE_SECRET", SECRET)
    server = PostOffice(tmp_path)
    monkeypatch.setenv("POST_OFFICE_URL", f"http://127.0.0.1:{server.port}/")
    shutil.copy(EXAMPLE / "letters.py", tmp_path)
    wanted = [f"person {number:03}" for number in range(LETTERS)]
    tasks = [json.dumps({"handler": "letters.send", "body": {"to": name}}) for name in [*wanted, ""]]
    (tmp_path / "tasks.jsonl").write_text("\n".join(tasks))
    with ExitStack() as stack:
        stack.callback(server.kill)
        stack.enter_context(cluster_up(tmp_path, "letters:app", "--nodes", "1", workers=int(is_remote)))
        oncekeeper(tmp_path, "submit", "--file", "tasks.jsonl")
        for _ in range(KILLS):
            time.sleep(0.1)  # in which some letters are written
            server.kill()
            server.start()
        counts = oncekeeper(tmp_path, "wait", "--idle", "--timeout", "240")["tasks"]
        assert (counts["executed"], counts["dead"], counts["suspect"]) == (LETTERS, 1, 0)
        assert server.sent() == [f"Dear {name}\n" for name in wanted]
        (dead,) = oncekeeper(tmp_path, "task", "list", "--state", "dead")["tasks"]
        assert "a letter needs an address" in json.dumps(dead)


def in_go(folder: Path) -> list[str | Path]:
    if shutil.which("go") is None:
        pytest.skip("there is no Go")
    program = folder / "server"
    subprocess.run(
        f"{GO_BUILD} -o server {shlex.quote(str(EXAMPLE / 'server.go'))}",
        shell=True,
        cwd=folder,
        check=True,
        timeout=240,
    )
    return [program]


def in_java(folder: Path) -> list[str | Path]:
    jars = f"{get_jars(print)}/*"  # Kafka uses Jackson, too
    return [find_java(), "-XX:TieredStopAtLevel=1", "-cp", jars, EXAMPLE / "Server.java"]


@pytest.mark.nightly
@pytest.mark.parametrize("program", [in_go, in_java])
def test_servers_in_other_languages_answer_alike(
    program: Callable[[Path], list[str | Path]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("POST_OFFICE_SECRET", SECRET)
    server = PostOffice(tmp_path, program(tmp_path))

    async def act() -> None:
        office = Endpoint(f"http://127.0.0.1:{server.port}/", SECRET)

        @office.handler
        def send(to: str) -> str: ...

        async def run(fence: int, to: str = "Zo\u00eb") -> str:
            with Running(CurrentTask(7, "letters.send", fence), None):
                return await send(to)

        with pytest.raises(GiveUp, match="a letter needs an address"):
            await run(1, to="")
        assert await office.took_effect(CurrentTask(7, "letters.send", 2), {}) is False
        with pytest.raises(GiveUp, match="this attempt is over"):
            await run(2)
        assert await run(3) == "sent to Zo\u00eb"
        with pytest.raises(AlreadyExecuted):
            await run(4)
        assert await office.took_effect(CurrentTask(7, "letters.send", 4), {}) is True
        with pytest.raises(EndpointError, match='403: "wrong signature'):
            await Endpoint(office.url, SECRET.upper()).took_effect(CurrentTask(7, "letters.send", 5), {})

    try:
        asyncio.run(act())
        assert server.sent() == ["Dear Zo\u00eb\n"]
    finally:
        server.kill()
