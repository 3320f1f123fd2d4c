"""The routes of workflow runs: who may move or read a run, how they read JSON, and what they show."""

import codecs
import json
import os
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from msgspec import Raw

from oncekeeper import GiveUp
from oncekeeper.cli import in_doubt
from oncekeeper.cli import tasks as task_commands
from oncekeeper.cli import workflows as commands
from oncekeeper.cli.api import Api
from oncekeeper.cli.output import CliError
from oncekeeper.connection.discovery import role_token
from oncekeeper.dedup.ids import Ids, id_text, keyed_id
from oncekeeper.log.port import ParkedTask
from oncekeeper.log.remote_calls import PATH, AppendTasks
from oncekeeper.message.envelope import Header
from oncekeeper.message.rows import encode_batch
from oncekeeper.message.times import wall_ms
from oncekeeper.message.wire import encode_refused, encode_task
from oncekeeper.node.history.model import Attempt, Ending
from oncekeeper.node.http import attention
from oncekeeper.raft.ledger.commands import DoubtRuns, RaiseVersion, Result, Rule, Verdict
from oncekeeper.raft.ledger.versions import NEWEST
from oncekeeper.runs import entries as e
from oncekeeper.runs.concerns import Concern
from oncekeeper.runs.draft import Draft
from oncekeeper.runs.history import RunHistory
from oncekeeper.runs.step_records import supplied_result
from oncekeeper.worker.causes import cause_of
from tests.support.http_node import TOKEN, handler

SEND = "/v1/workflows/shop.flow/messages"


@pytest.fixture(autouse=True)
def workflow(node):
    own = {name: handler(name) for name in ("shop.flow:turn", "shop.flow:message", "shop.flow:halted")}
    node.handlers = {**node.handlers, **own, "shop.flow": handler("shop.flow", starts_runs=True)}


def store(node, run, *entries, arguments="{}", workflow="shop.flow"):
    draft = Draft(RunHistory(run), 1_000, lambda: Ids((), (os.urandom(16),)))
    for entry in (e.Opened(run, "b", workflow, "default", 1_000), e.Began(Raw(arguments)), *entries):
        draft.add(entry)
    node.log.append_pages([write := draft.write()])
    return write


def with_dead_letters(node, run, *entries):
    """Stores a run whose letters are dead already. Returns their ids."""
    node.apply(*(RaiseVersion(version, ()) for version in range(node.ledger.version + 1, NEWEST + 1)))
    letters = [task for task in store(node, run, *entries).batches if task.handler == "shop.flow:halted"]
    for task in letters:
        body = json.loads(task.bodies[0])
        error = GiveUp(body.get("flag", "the run has failed"))
        error.oncekeeper_cause = body.get("cause")
        cause = cause_of(error, str(error))
        node.log.park([ParkedTask("dead", *task.ids, encode_task(task), str(error), 5)])
        fence = node.settle(node.join(), task.ids, Result.DEAD)
        head = task.ids, "default", task.handler, "n1", fence, 1, 1, 1, wall_ms()
        node.records.add_attempts([Attempt(*head, Ending.DEAD, error=str(error), cause=cause)])
    node.records.flush()
    return [id_text(*task.ids) for task in letters]


@pytest.mark.parametrize(
    ("task", "field"),
    [
        ({"handler": "shop.flow:turn", "body": {"run": "1", "event": {"is": "again", "halt": 1}}}, "handler"),
        ({"handler": "shop.flow:halted", "body": {"run": "1", "birth": "b", "halt": 1}}, "handler"),
        ({"handler": "shop.flow:message", "body": {"run": "1", "event": {"is": "wakeup"}}}, "body"),
        ({"handler": "shop.flow", "body": {}, "key": "workflow-step:1/b/1/1/shop.flow/default"}, "key"),
        ({"handler": "shop.charge", "body": {}, "key": "workflow-step:1/b/1/1"}, "key"),
    ],
)
def test_no_token_submits_what_only_a_run_may(call, loop, task, field):
    for path in ("/v1/tasks", "/v1/tasks/check"):
        answer = loop.run(call.post(path, task))
        assert (answer.status, answer.body["field"]) == (400, field)


def test_the_search_finds_arguments_however_their_json_is_spelled(node, call, loop):
    arguments = {"order_id": 7, "to": {"name": "Ana Müller"}, "lines": [8.0, 9], "note": "ö" * 999}
    store(node, "1", arguments=json.dumps(arguments, indent=1))
    store(node, "2", arguments='{"order_id":77}')
    for text in (
        "order_id:7",
        "müller",
        'name:"Ana Müller"',
        'to.name:"ana müller"',
        "lines:8 lines:9",
        "ööö",
    ):
        assert [each["id"] for each in loop.run(call.get(f"/v1/runs?text={quote(text)}")).body["runs"]] == [
            "1"
        ]


def test_attention_names_the_runs_that_need_a_person(node, call, loop):
    store(node, "1")
    store(node, "2", e.Halted(1, "the card is declined", is_failure=True))
    store(node, "3", workflow="shop.gone")
    needs = loop.run(call.get("/v1/attention")).body["needs"]
    assert sorted((each["title"], each["command"]) for each in needs if each["kind"] == "run") == [
        ("Run 2 (shop.flow) has failed", "oncekeeper workflow show 2"),
        ("Run 3 (shop.gone) has stopped", "oncekeeper workflow show 3"),
    ]
    assert [each["id"] for each in loop.run(call.get("/v1/runs?state=stopped")).body["runs"]] == ["3"]
    assert "no workflow shop.gone" in loop.run(call.get("/v1/runs/3/result")).body["error"]


FAILURE = e.Halted(1, "the card is declined", is_failure=True)


def test_attention_names_a_failed_run_once_and_keeps_its_other_letters(node, call, loop):
    with_dead_letters(node, "1", FAILURE, e.Flagged("a is not undone", Concern.NOT_UNDONE.value))
    needs = loop.run(call.get("/v1/attention")).body["needs"]
    assert [each["title"] for each in needs if each["kind"] in ("run", "cause", "dead")] == [
        f"1 dead letter: {Concern.NOT_UNDONE}",
        "Run 1 (shop.flow) has failed",
    ]


def test_attention_names_a_run_that_has_just_stopped_for_a_result(node, call, loop, monkeypatch):
    monkeypatch.setattr(attention, "wall_ms", lambda: 2_000)
    with_dead_letters(node, "1", e.Halted(1, "Supply it: oncekeeper workflow retry 1", needs=1))
    needs = loop.run(call.get("/v1/attention")).body["needs"]
    assert [
        (each["title"], each["detail"]) for each in needs if each["kind"] in ("run", "cause", "dead")
    ] == [("Run 1 (shop.flow) has stopped", "Supply it: oncekeeper workflow retry 1")]


def test_the_letter_of_a_run_leads_to_the_run_and_its_closing_says_what_follows(node, call, loop):
    (letter,) = with_dead_letters(node, "1", FAILURE)
    advice = loop.run(call.get(f"/v1/tasks/{letter}/why")).body["summary"][-1]
    assert ("oncekeeper workflow show 1" in advice, "task retry" in advice) == (True, False)
    notes = [loop.run(call.post(f"/v1/tasks/{letter}/close", {})).body.get("note") for _ in range(2)]
    assert notes == ["run 1 is given up, and undoes the steps that have an undo", None]


@pytest.mark.parametrize(
    ("changes", "said", "code"),
    [
        ({}, "tries its function again", 0),
        ({"redo": (1,)}, "starts its failed steps again", 0),
        ({"redo": (1,), "undo": 1}, "tries its failed undo again", 0),
        ({"obstacle": "it was stopped or cancelled"}, "its failed step is not started again", 1),
    ],
)
def test_a_retry_says_what_it_tries_again(node, call, loop, monkeypatch, capsys, changes, said, code):
    step = e.Called(1, "step", "shop.charge", "default", Raw(b"{}"))
    halt = e.Halted(2, "declined", is_failure=True, position=1, **changes)
    store(node, "1", step, e.Finished(1, e.Conclusion("failed")), halt)
    api = SimpleNamespace(act=lambda path, _: loop.run(call.post(path, {})).body)
    monkeypatch.setattr(commands, "connect", lambda _: api)
    monkeypatch.setattr(commands, "run_named", lambda _, run: run)
    assert (commands.retry("1"), said in capsys.readouterr().out) == (code, True)


@pytest.fixture
def command(call, loop, monkeypatch, capsys):
    """Calls a command's function, and returns what it has printed."""

    def ask(method, path, body=b"", *_, **__):
        answer = loop.run(call.ask(method, path, data=body, headers={"Content-Type": "application/json"}))
        if answer.status >= 400:
            raise CliError(answer.body["error"], field=answer.body["field"], status=answer.status)
        return answer.body

    def run(function, *arguments, **options):
        function(*arguments, **options)
        return "".join(capsys.readouterr())

    api = object.__new__(Api)
    api.ask = ask
    for module in (commands, task_commands, in_doubt):
        monkeypatch.setattr(module, "connect", lambda _: api)
    monkeypatch.setattr(task_commands, "note_changed_code", lambda _: None)
    return run


def test_a_retry_that_arrives_twice_says_that_the_run_was_retried(node, command):
    step = e.Called(1, "step", "shop.charge", "default", Raw(b"{}"))
    halt = e.Halted(2, "declined", is_failure=True, position=1, redo=(1,))
    store(node, "1", step, e.Finished(1, e.Conclusion("failed")), halt)
    command(commands.retry, "1")
    said = command(commands.retry, "1")
    assert ("it was retried" in said, "has not failed" in said) == (True, False)


@pytest.mark.parametrize("name", ["order-7", "key:order-7", id_text(keyed_id("default", "order-7"))])
def test_a_message_is_sent_to_a_run_that_has_not_begun(node, call, loop, command, name):
    with pytest.raises(CliError, match="no run"):
        command(commands.send, name, "go")
    (run,) = loop.run(call.post("/v1/tasks", {"handler": "shop.flow", "key": "order-7", "body": {}})).body[
        "ids"
    ]
    assert command(commands.send, name, "go") == f"the message 'go' was sent to run {run}\n"


def test_why_names_the_refused_submits_of_a_key(node, command):
    run = keyed_id("default", "order-7")
    letter = keyed_id("+refused", "1")
    first = Header("shop.flow").with_tasks(Ids((), (run,)), (b"{}",), ("order-7",))
    node.log.append([first])
    store(node, id_text(run))
    node.settle(node.join(), first.ids, Result.DONE)
    assert "refused" not in command(task_commands.why, id_text(run))
    node.log.park([ParkedTask("dead", letter, encode_refused(first), "it was refused", 5)])
    last = command(task_commands.why, id_text(run)).splitlines()[-1]
    assert ("refused" in last, id_text(letter) in last) == (True, True)


def test_the_letter_of_a_refused_submit_is_listed_with_its_handler_and_arguments(node, call, loop):
    letter = keyed_id("+refused", "1")
    refused = Header("shop.flow").with_tasks(Ids((), (keyed_id("default", "a"),)), (b'{"n":2}',), ("a",))
    node.log.park([ParkedTask("dead", letter, encode_refused(refused), "it was refused", 5)])
    node.settle(node.join(), Ids((), (letter,)), Result.DEAD)
    (row,) = loop.run(call.get("/v1/tasks?state=dead&handler=shop.flow&arguments=1")).body["tasks"]
    shown = [row[name] for name in ("id", "queue", "handler", "key", "arguments")]
    assert shown == [id_text(letter), "default", "shop.flow", "a", '{"n":2}']


def test_a_run_whose_workflow_is_gone_is_shown_as_stopped(node, call, loop):
    store(node, "1", workflow="shop.gone")
    answer = loop.run(call.get("/v1/runs/1")).body
    assert (answer["state"], "no workflow shop.gone" in answer["summary"][0]) == ("stopped", True)


@pytest.mark.parametrize("path", ["stream", "values"])
def test_a_worker_reads_only_the_runs_of_its_queues(node, call, loop, path):
    store(node, "1")
    tokens = [role_token(TOKEN, "worker", queues) for queues in (["mail"], ["default"], [])]
    assert [loop.run(call.get(f"/v1/runs/1/{path}", token=each)).status for each in tokens] == [403, 200, 200]


def test_a_message_to_a_run_that_is_over_is_refused(node, call, loop):
    store(node, "1", e.RunEnded(1, e.Conclusion("succeeded")))
    for key in ({}, {"key": "event-1"}):
        answer = loop.run(call.post(SEND, {"run": "1", "name": "paid"} | key))
        assert (answer.status, answer.body["field"]) == (409, "run")


@pytest.mark.parametrize(
    "value", [b"1e999", b'"\\ud800"', b'"\xff"', b"[" * 900 + b"]" * 900, b'{"a":1,"a":2}'], ids=range(5)
)
def test_json_that_a_run_could_not_read_is_refused(node, call, loop, value):
    store(node, "1", e.Halted(1, "its result is lost", needs=1))
    assert loop.run(call.post(SEND, data=b'{"run":"1","name":"a","value":%b}' % value)).status == 400
    assert loop.run(call.post("/v1/runs/1/retry", data=b'{"result":%b}' % value)).status == 400


def test_a_message_may_begin_with_a_byte_order_mark(call, loop):
    assert loop.run(call.post(SEND, data=codecs.BOM_UTF8 + b'{"run":"1","name":"a"}')).status == 200


def test_a_worker_cannot_submit_a_turn_through_its_log(call, loop):
    batch = Header("shop.flow:turn", "default").with_tasks(Ids((), (os.urandom(16),)), (b"{}",))
    request = e.encode(AppendTasks([Raw(encode_batch(batch))]))
    answer = loop.run(call.post(PATH, data=request, token=role_token(TOKEN, "worker", ["mail"])))
    assert (answer.status, answer.body["field"]) == (400, "handler")


def test_a_failed_undo_is_marked_as_done_only_by_its_id(node, call, loop):
    undo = e.Called(1, "step", "shop.refund", "default", Raw(b'{"order":7}'), is_shielded=True)
    store(
        node,
        "1",
        e.UndoCalled(undo, (0, 0)),
        e.Finished(1, e.Conclusion("failed")),
        e.Halted(2, "the bank is closed", is_failure=True, redo=(1,), undo=1),
    )
    step = loop.run(call.get("/v1/runs/1")).body["result_for"]
    bodies = ({}, {"step": "no id"}, {"step": "5"}, {"step": step}, {"step": step})
    answers = [loop.run(call.post("/v1/runs/1/retry", {"result": None} | each)) for each in bodies]
    assert [each.status for each in answers] == [409, 400, 409, 200, 409]
    assert answers[3].body["notes"] == ['undo shop.refund {"order":7} is marked as done by hand']


def step_in_doubt(node, **more):
    step = e.Called(1, "step", "shop.charge", "default", Raw(b"{}"), **more)
    (task,) = [each for each in store(node, "1", step).batches if each.handler == "shop.charge"]
    node.settle(node.join(), task.ids, Result.DOUBT)
    node.apply(Rule(task.ids, Verdict.HELD, "policy:hold", "ask somebody"))
    return next(iter(task.ids))


def test_one_command_resolves_a_step_and_gives_its_result(node, call, loop, command):
    step = step_in_doubt(node)
    assert (
        "--executed --result JSON" in loop.run(call.get(f"/v1/tasks/{id_text(step)}/why")).body["summary"][-1]
    )
    said = command(in_doubt.resolve, [id_text(step)], executed=True, reason="seen", result='"paid"')
    assert (said, supplied_result(step, node.log)) == ("resolved 1 task: executed\n", b'"paid"')


@pytest.mark.parametrize("returns_nothing", [False, True])
def test_a_step_that_is_resolved_without_its_result_names_the_next_command(node, command, returns_nothing):
    step = id_text(step_in_doubt(node, returns_nothing=returns_nothing))
    said = command(in_doubt.resolve, [step], executed=True, reason="seen")
    assert (f"oncekeeper workflow retry 1 --step {step} --result JSON" in said) is not returns_nothing


def test_resolving_a_run_in_place_of_its_step_says_how_to_find_the_step(node, call, loop, command):
    assert loop.run(call.post("/v1/tasks", {"handler": "shop.charge", "body": {}})).body["ids"] == ["1"]
    node.settle(node.join("n3"), Ids(((1, 1),)), Result.DONE)
    assert "oncekeeper why" not in command(in_doubt.resolve, ["1"], executed=True, reason="seen")
    step_in_doubt(node)
    assert "step in doubt: oncekeeper why 1\n" in command(
        in_doubt.resolve, ["1"], executed=True, reason="seen"
    )


def test_a_result_goes_only_with_one_step_that_is_resolved_as_executed(node, call, loop):
    step = step_in_doubt(node)
    loop.run(call.post("/v1/tasks", {"handler": "shop.charge", "body": {}, "key": "plain"}))
    node.settle(node.join("n3"), Ids((), (plain := keyed_id("default", "plain"),)), Result.DOUBT)
    ruling = {"ids": [id_text(step)], "verdict": "executed", "result": 1}
    wrong = [{"verdict": "not_executed"}, {"ids": [id_text(step), "2"]}, {"ids": [id_text(plain)]}]
    answers = [
        loop.run(call.post("/v1/suspects/rule", ruling | each)) for each in (*wrong, {"fences": [999]})
    ]
    assert [(each.status, each.body["field"]) for each in answers] == [*[(400, "result")] * 3, (409, "ids")]
    assert [node.ledger.describe(each).state for each in (step, plain)] == ["suspect"] * 2
    assert supplied_result(step, node.log) is None


def test_resolving_a_step_twice_leads_to_its_run(node, command):
    step = id_text(step_in_doubt(node))
    command(in_doubt.resolve, [step], executed=True, reason="seen")
    said = command(in_doubt.resolve, [step], executed=True, reason="seen")
    assert ("step in doubt" in said, "oncekeeper why 1\n" in said) == (False, True)


def test_why_of_a_restored_step_names_the_trust_until_it_is_given(node, command):
    node.apply(*(RaiseVersion(version, ()) for version in range(node.ledger.version + 1, NEWEST + 1)))
    node.apply(DoubtRuns(2_000))
    step = id_text(step_in_doubt(node))
    assert "until you run `oncekeeper workflow trust`" in command(task_commands.why, step)
    command(commands.trust)
    assert "workflow trust" not in command(task_commands.why, step)


@pytest.mark.parametrize(
    ("entry", "hint"), [(FAILURE, "workflow retry"), (e.RunEnded(1, e.Conclusion("failed")), "why")]
)
def test_a_retry_of_the_task_that_began_a_run_leads_to_the_run(node, call, loop, entry, hint):
    assert loop.run(call.post("/v1/tasks", {"handler": "shop.flow", "body": {}})).body["ids"] == ["1"]
    node.settle(node.join(), Ids(((1, 1),)), Result.DONE)
    store(node, "1", entry)
    answer = loop.run(call.post("/v1/tasks/1/retry", {}))
    assert (answer.status, answer.body["outcome"], answer.body["state"]) == (409, "not dead", "executed")
    assert answer.body["error"].endswith(f": oncekeeper {hint} 1")


def test_the_timeline_says_until_only_of_a_time_limit(node, command):
    taken = e.Receiving(1, "go", 0), e.Arrived("7", "go", e.NULL, 1_000), e.Took(1, "7")
    store(node, "1", *taken, e.Receiving(2, "stop", 60_000), e.Blocked((2,)))
    rows = [line.split()[3:] for line in command(commands.show, "1").splitlines() if " receive " in line]
    assert rows == [
        ["go", "received", "at", "1970-01-01T00:00:01Z"],
        ["stop", "waiting", "until", "1970-01-01T00:01:00Z"],
    ]
