"""Tasks in doubt are shown and resolved by cause. The commands ask a real server."""

import asyncio
import io

import msgspec
import pytest

from oncekeeper import Client, ResultTimeout
from oncekeeper.cli import doubt_causes
from oncekeeper.cli.program import run
from oncekeeper.log.port import ParkedTask
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import encode_task
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.views.attention import needs
from oncekeeper.node.views.attention.doubt_causes import LocalDoubts
from oncekeeper.raft.ledger.commands import (
    DoubtRuns,
    Leave,
    RaiseVersion,
    Result,
    Rule,
    Settle,
    Settlement,
    Verdict,
)
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.worker.causes import Cause
from tests.support.http_node import NOW_MS, TOKEN, FakeNode, handler, one

TYPO = Cause("v1:00000000000000aa", "KeyError: 'email'")
GATEWAY = Cause("v1:00000000000000bb", "HTTPError: <n> (HTTP 504)")
TRACE = 'Traceback (most recent call last):\n  File "shop.py", line 7, in charge\n'
DECIDE = "in doubt, and a person must decide"


def doubt(node, number, cause, recorder=None):
    """The task's handler raises, and the task is recorded, parked and held as a node does it."""
    fence = node.settle(node.join(), one(number), Result.DOUBT)
    name = node.log.find(number)[0].batch.handler
    if cause is not None:
        head = one(number), "default", name, "n2", fence, 1, 1, 1, wall_ms(), Ending.DOUBT
        (recorder or node).records.add_attempts([Attempt(*head, error=cause.title, trace=TRACE, cause=cause)])
    hold(node, number)


def hold(node, number):
    node.log.park([ParkedTask("suspect", number, encode_task(node.log.find(number)[0].batch), "", NOW_MS)])
    node.apply(Rule(one(number), Verdict.HELD, "policy:hold", "the handler asks for a person"))


@pytest.fixture
def command(node, call, loop, monkeypatch, capsys):
    """Submits the tasks 1 to 6 of shop.charge, and 7 of shop.mail. Returns a function that runs a command."""
    node.handlers = {name: handler(name, on_doubt="hold") for name in ("shop.charge", "shop.mail")}
    tasks = [{"handler": "shop.charge", "body": {}}] * 6 + [{"handler": "shop.mail", "body": {}}]
    loop.run(call.post("/v1/tasks", {"tasks": tasks}))
    monkeypatch.setenv("ONCEKEEPER_CLUSTER", f"http://127.0.0.1:{call.port}")
    monkeypatch.setenv("ONCEKEEPER_TOKEN", TOKEN)

    async def ask(*words, typed=None):
        monkeypatch.setattr(doubt_causes, "can_ask", lambda: typed is not None)
        monkeypatch.setattr("sys.stdin", io.StringIO(typed) if isinstance(typed, str) else typed)
        code = await asyncio.to_thread(run, list(words))
        said = capsys.readouterr()
        return code, said.err + said.out

    return ask


def states(node):
    return [node.ledger.describe(number).state for number in range(1, 8)]


async def lines_of(call):
    found = (await call.get("/v1/attention")).body["needs"]
    return [(need["title"], need["detail"]) for need in found if need["kind"] == "suspects"]


async def test_each_cause_has_one_line_also_without_a_history(node, call, command, tmp_path):
    other = FakeNode(tmp_path, "n2")
    doubt(node, 1, TYPO)
    node.records.flush()
    doubt(node, 2, TYPO, recorder=other)
    doubt(node, 7, TYPO)
    doubt(node, 3, GATEWAY)
    doubt(node, 4, GATEWAY)
    doubt(node, 5, None)
    node.claim(lost := node.join("n3"), one(6))
    node.apply(Leave(lost))
    hold(node, 6)
    node.peers = {"n2": "127.0.0.1:1"}
    theirs = LocalDoubts(other.records.doubts(node.ledger.suspect_fences()))
    node.answers["n2"] = lambda method, path: msgspec.to_builtins(theirs)
    assert sorted(await lines_of(call), reverse=True) == [
        (f"3 tasks are {DECIDE}: KeyError: 'email'", "shop.charge, shop.mail"),
        (f"2 tasks are {DECIDE}: HTTPError: <n> (HTTP 504)", "shop.charge"),
        (
            f"1 task is {DECIDE}: the error is not known, because its history is lost or out of reach",
            "shop.charge",
        ),
        (
            f"1 task is {DECIDE}: a node or remote worker stopped while it had the task, "
            "or the cluster was restored",
            "shop.charge",
        ),
    ]
    node.records.flush()
    rows = (await call.get("/v1/errors")).body["errors"]
    assert {row["cause"]: row["in_doubt"] for row in rows} == {TYPO.id: 3, GATEWAY.id: 2}


async def test_a_list_and_a_resolution_mean_the_same_tasks_by_a_cause(node, call, command):
    for number, cause in enumerate((TYPO, GATEWAY, None, TYPO, None), 1):
        doubt(node, number, cause)
    for row in (await call.get("/v1/suspects/causes")).body["causes"]:
        listed = (await call.get(f"/v1/suspects?cause={row['cause']}")).body["suspects"]
        taken = (await call.get(f"/v1/suspects/causes?cause={row['cause']}")).body
        assert [(each["id"], each["fence"]) for each in listed] == [
            *zip(taken["ids"], taken["fences"], strict=True)
        ]
        assert len(listed) == row["count"]


async def test_only_the_attempt_that_is_in_doubt_names_the_cause(node, call, command):
    doubt(node, 1, TYPO)
    node.apply(Rule(one(1), Verdict.NOT_EXECUTED, "human:ada"))
    doubt(node, 1, GATEWAY)
    assert await lines_of(call) == [(f"1 task is {DECIDE}: {GATEWAY.title}", "shop.charge")]


async def test_very_many_causes_share_a_last_line(node, call, command, monkeypatch):
    monkeypatch.setattr(needs, "DOUBT_CAUSES_MAX", 1)
    for number, cause in enumerate((TYPO, TYPO, TYPO, GATEWAY, None), 1):
        doubt(node, number, cause)
    _, said = await command("attention")
    assert [line.partition(" (for")[0] for line in said.splitlines()] == [
        f"3 tasks are {DECIDE}: KeyError: 'email'",
        f"    oncekeeper in-doubt resolve --cause {TYPO.id}",
        "    shop.charge",
        f"2 more tasks are {DECIDE}",
        "    oncekeeper in-doubt list",
        "    They have other causes.",
    ]


async def test_a_person_resolves_only_what_was_shown(node, command):
    for number, cause in enumerate((TYPO, TYPO, TYPO, GATEWAY), 1):
        doubt(node, number, cause)

    class SlowPerson(io.StringIO):
        def readline(self):
            if not self.tell():
                doubt(node, 5, TYPO)
                node.apply(Rule(one(3), Verdict.NOT_EXECUTED, "human:bob"))
                doubt(node, 3, TYPO)
            return super().readline()

    typed = SlowPerson("executed\nthe bank has them\ny\n")
    code, said = await command("in-doubt", "resolve", "--cause", TYPO.id, typed=typed)
    assert said.startswith("3 tasks are in doubt: KeyError: 'email'\n    handlers     shop.charge (3)\n")
    assert "3 tasks will count as executed, and never run again. You cannot undo this.\nGo on?" in said
    assert (code, "3: lost again" in said) == (1, True)
    assert states(node) == ["executed", "executed", "suspect", "suspect", "suspect", "new", "new"]


VERDICT = "--not-executed", "--reason", "a typo"


@pytest.mark.parametrize(
    ("words", "typed", "code", "told"),
    [
        (VERDICT, None, 2, "add --yes"),
        (VERDICT, "n\n", 1, "nothing was resolved"),
        (VERDICT, "", 1, "nothing was resolved"),
        ((), "yes\n", 1, "the answer must be"),
        (("--yes",), "", 2, "say either"),
        (("--not-executed", "--dry-run"), None, 0, "1 task would run again"),
        ((*VERDICT, "--yes", "--handler", "shop.mail"), None, 1, "no task of 'shop.mail' waits"),
    ],
)
async def test_nothing_is_resolved_without_a_clear_yes(node, command, words, typed, code, told):
    doubt(node, 1, TYPO)
    ended, said = await command("in-doubt", "resolve", "--cause", TYPO.id, *words, typed=typed)
    assert (ended, told in said, states(node)[0]) == (code, True, "suspect")


async def test_a_script_resolves_the_tasks_of_a_cause_and_a_handler(node, command):
    for number in (1, 2, 7):
        doubt(node, number, TYPO)
    words = "--cause", TYPO.id, "--handler", "shop.charge", *VERDICT, "--yes"
    code, said = await command("in-doubt", "resolve", *words)
    assert (code, said.endswith("resolved 2 tasks: not executed\n")) == (0, True)
    assert states(node) == ["waiting", "waiting", "new", "new", "new", "new", "suspect"]


@pytest.mark.parametrize("words", ["in-doubt list", "why 1", "why -v 1", "task show 1"])
async def test_a_task_that_only_raised_shows_its_traceback_and_no_loss(node, command, words):
    doubt(node, 1, TYPO)
    _, said = await command(*words.split())
    assert TYPO.title in said
    assert 'File "shop.py", line 7, in charge' in said
    assert [word for word in ("lost", "died", "crash", "journal", "process") if word in said] == []


async def test_a_program_that_waits_for_the_result_is_told_the_error_once(node, command, caplog):
    doubt(node, 1, TYPO)
    with Client() as client, pytest.raises(ResultTimeout, match=r"after 0.3 seconds \(KeyError: 'email'\)"):
        await asyncio.to_thread(client.handle(1).result, 0.3)
    assert [text.partition(". ")[0] for text in caplog.messages] == ["task 1 is in doubt: KeyError: 'email'"]


async def test_a_late_effect_is_shown_until_it_is_dismissed(node, command):
    for version in range(2, NEWEST + 1):
        node.apply(RaiseVersion(version, ()))
    fence = node.claim(frozen := node.join("n3"), one(1))
    node.join("n3", incarnation=2)
    node.apply(Rule(one(1), Verdict.NOT_EXECUTED, "check"))
    node.settle(node.join(), one(1), Result.DONE)
    node.apply(Settle(frozen, (Settlement(fence, one(1), Result.DONE),)))
    assert (await command("attention"))[1].startswith("1 task may have taken effect twice")
    assert "it finished" in (await command("in-doubt", "twice"))[1]
    assert "may have taken effect twice: attempt 1 finished on node n3" in (await command("why", "1"))[1]
    dismissed = await command("in-doubt", "dismiss", "1", "2", "--reason", "refunded")
    assert dismissed == (1, "2: nothing says that it took effect twice\n1 task dismissed\n")
    assert "twice" not in (await command("attention"))[1]
    assert ": refunded." in (await command("why", "1"))[1]


async def test_a_person_ends_the_doubt_about_restored_runs(node, command):
    nothing = (0, "no run is in doubt because of a restore\n")
    assert await command("workflow", "trust") == nothing
    for version in range(2, NEWEST + 1):
        node.apply(RaiseVersion(version, ()))
    node.apply(DoubtRuns(NOW_MS))
    assert "start their further steps as usual" in (await command("workflow", "trust"))[1]
    assert await command("workflow", "trust") == nothing
