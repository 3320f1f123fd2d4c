"""`submit --file` against a node's real API and log: each row becomes one task, or nothing is stored."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from oncekeeper.cli import sending
from oncekeeper.cli.api import Api
from oncekeeper.cli.output import CliError
from oncekeeper.cli.program import run
from oncekeeper.cli.unfinished import earlier_records, new_record
from oncekeeper.dedup.ids import id_text, keyed_id
from oncekeeper.log.port import UnknownAppend, Unsent
from tests.support.http_node import TOKEN

ROWS = [{"body": {"order": number}} for number in range(1, 9)]
EACH_ONCE = Counter(range(1, 9))


@pytest.fixture
def submit(node, call, tmp_path, monkeypatch, capsys):
    """Submits rows as a file, three in each request. Returns the exit code and the answer."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("ONCEKEEPER_CLUSTER", f"http://127.0.0.1:{call.port}")
    monkeypatch.setenv("ONCEKEEPER_TOKEN", TOKEN)
    monkeypatch.setattr(sending, "BATCH_TASKS", 3)

    async def validate(handler, queue, bodies):
        wrong = [at for at, body in enumerate(bodies) if isinstance(json.loads(body)["order"], str)]
        return (wrong[0], "order: expected int, got str") if wrong else None

    async def submit_rows(rows, *options, file="f"):
        Path(file).write_text("".join(json.dumps(row) + "\n" for row in rows))
        code = await asyncio.to_thread(run, ["submit", "shop.charge", "--file", file, "--json", *options])
        return code, json.loads(capsys.readouterr().out)

    node.validate = validate
    return submit_rows


def orders(node):
    """Counts the tasks of each order in the log. Copies of a task with the same id and body run once."""
    batches = [item.batch for at in node.log.ends() for item in node.log.read(at, 0, 1000, 1 << 20)]
    tasks = {task for batch in batches for task in zip(batch.ids, batch.bodies, strict=True)}
    assert len(tasks) == len({task_id for task_id, _ in tasks}), "two tasks have one id"
    return Counter(json.loads(body)["order"] for _, body in tasks)


def interrupt(monkeypatch, node, request, how):
    """Lets one of the next requests that store tasks fail."""
    post = Api.post_lines
    append = node.append
    paths = []

    async def failing(batches):
        node.append = append
        if how == "unsent":
            raise Unsent("the disk is full")
        await append(batches)
        raise UnknownAppend("the commit did not return")

    def post_lines(api, path, lines):
        paths.append(path)
        if path != "/v1/tasks" or paths.count(path) != request:
            return post(api, path, lines)
        if how == "Ctrl-C":
            post(api, path, lines)
            raise KeyboardInterrupt
        node.append = failing
        return post(api, path, lines)

    monkeypatch.setattr(Api, "post_lines", post_lines)


async def test_ids_of_a_table_take_no_ids_from_a_program(node, call, submit):
    await call.post("/v1/ids", {"count": 64})
    for own, said in (
        (str, "'1' may belong to another task.*\"key\".*--keep-ids"),
        (int, 'must be a text.*"key" instead; nothing'),
        ("ord-{}".format, 'must be a text.*"key" instead; nothing'),
    ):
        code, answer = await submit([row | {"id": own(row["body"]["order"])} for row in ROWS])
        assert (code, orders(node)) == (2, {})
        assert re.match(f"f, line 1: id {said}", answer["error"])


async def test_ids_that_were_given_out_for_a_file_name_the_same_tasks_only(node, call, submit):
    await call.post("/v1/ids", {"count": 20})
    rows = [row | {"id": str(row["body"]["order"])} for row in ROWS]
    ids = [row["id"] for row in rows]
    assert await submit(rows, "--keep-ids") == (0, {"ids": ids, "duplicates": 0})
    assert await submit(rows, "--keep-ids") == (0, {"ids": ids, "duplicates": 8})
    others = [{"id": str(number), "body": {"order": 700 + number}} for number in (9, 10, 11, 12, 8)]
    code, answer = await submit(others, "--keep-ids")
    assert (code, answer["field"], orders(node)) == (1, "id", EACH_ONCE)
    assert answer["error"].startswith("f, line 5: id 8: nothing was stored")


@pytest.mark.parametrize(("last", "cause"), [
    ({"body": {"order": "9"}}, "f, line 9: body: order: expected int"),
    ({"body": {"order": 9}, "handler": "shop.chrage"}, "f, line 9: handler: "),
    ({"body": {"order": 9}, "due": "tomorrow"}, "f, line 9: due: "),
    ({"body": {"order": 9}, "colour": "red"}, "f, line 9: colour: unknown field"),
    ({"body": {"order": 9}, "after": ["k" + "1" * 32]}, "f, line 9: after: k1111.* is no task"),
    ({"body": {"order": 9}, "key": "1"}, "f, line 9: key '1': line 1 has this key, too"),
    ({"body": {"order": 9}, "key": "8"}, "f, line 9: key '8': .* line 8 has this key, too"),
    ({"body": {"order": 9}, "key": "taken"}, "key 'taken': nothing was stored"),
])  # fmt: skip
async def test_a_wrong_task_at_the_end_leaves_nothing_stored(node, submit, last, cause):
    await submit([{"body": {"order": 0}, "key": "taken"}])
    code, answer = await submit([*(row | {"key": str(row["body"]["order"])} for row in ROWS), last])
    assert (code, orders(node)) == (1, {0: 1})
    assert re.match(cause, answer["error"])


async def test_a_task_may_repeat_or_wait_for_one_in_an_earlier_request(node, submit):
    first = {"key": "a", "body": {"order": 0, "n": 1}}
    again = {"key": "a", "body": {"n": 1, "order": 0}}
    waiting = ROWS[-1] | {"after": [id_text(keyed_id("default", "a"))]}
    code, answer = await submit([first, *ROWS[:-1], waiting, again])
    assert (code, answer["duplicates"], orders(node)) == (0, 1, EACH_ONCE + Counter([0]))


@pytest.mark.thinned(3)
@pytest.mark.parametrize("failing", [1, 2, 3])
@pytest.mark.parametrize(("how", "code"), [("unsent", 3), ("unknown", 4), ("Ctrl-C", 130)])
async def test_after_an_interruption_the_same_command_goes_on(node, submit, monkeypatch, failing, how, code):
    interrupt(monkeypatch, node, failing, how)
    ended, answer = await submit(ROWS, "--delay", "1h")
    assert (ended, answer.get("stored", 0)) == (code, 3 * (failing - 1))
    assert (f"stored before, up to the one in line {3 * (failing - 1)}" in answer["error"]) == (failing > 1)
    assert (await submit(ROWS, "--delay", "1h"))[0] == 0
    assert (orders(node), list(Path("state").rglob("*.*"))) == (EACH_ONCE, [])
    assert (await submit(ROWS, "--delay", "1h"))[1]["duplicates"] == 0
    assert orders(node) == EACH_ONCE + EACH_ONCE, "a file that was stored whole may be submitted again"


@pytest.mark.parametrize("has_home", [True, False])
async def test_with_the_id_that_the_error_names_it_goes_on_anywhere(node, submit, monkeypatch, has_home):
    if not has_home:
        Path("state").touch()
    interrupt(monkeypatch, node, 2, "unknown")
    (first_id,) = re.findall(r"with --id (\d+)", (await submit(ROWS))[1]["error"])
    assert (await submit(ROWS, "--id", first_id))[1]["duplicates"] == 6
    assert (orders(node), list(Path().rglob("*.sqlite"))) == (EACH_ONCE, [])


async def test_only_the_part_that_was_not_sent_may_change_before_it_goes_on(node, submit, monkeypatch):
    interrupt(monkeypatch, node, 2, "unknown")
    await submit(ROWS[:7])
    code, answer = await submit([*ROWS[:4], *ROWS[5:]])
    assert (code, "have changed since, between line 4 and line 6" in answer["error"]) == (2, True)
    assert ((await submit(ROWS))[0], orders(node)) == (0, EACH_ONCE)


async def test_it_goes_on_under_other_names_of_the_cluster_and_the_file(node, call, submit, monkeypatch):
    interrupt(monkeypatch, node, 2, "unknown")
    await submit(ROWS)
    code, answer = await submit(ROWS, "--cluster", f"http://localhost:{call.port}", file="copy")
    assert (code, answer["duplicates"], orders(node)) == (0, 6, EACH_ONCE)


async def test_a_repeat_that_differs_is_refused_until_the_record_is_deleted(node, call, submit, monkeypatch):
    interrupt(monkeypatch, node, 2, "unknown")
    await submit(ROWS)
    await call.post("/v1/ids", {"count": 8})
    for rows, options, file, said in (
        (ROWS, ["--ttr", "5s"], "f", "other options"),
        (ROWS, ["--ttr", "5s"], "copy", "other options"),
        (ROWS, ["--id", "9"], "f", "other options"),
        (ROWS[1:], [], "f", "between line 1 and line 3"),
        ([{"body": {"order": 0}}, *ROWS[1:]], [], str(Path("f").absolute()), "between line 1 and line 3"),
        ([row | {"key": str(row)} for row in ROWS], [], "f", "between line 1 and line 3"),
        (ROWS[:3], [], "f", "missing at its end"),
    ):
        code, answer = await submit(rows, *options, file=file)
        assert (code, said in answer["error"], orders(node)) == (2, True, Counter(range(1, 7)))
    assert (await submit(ROWS[6:], file="other"))[0] == 0
    Path(answer["error"].rpartition(" delete ")[2]).unlink()
    assert ((await submit(ROWS))[0], orders(node)) == (0, EACH_ONCE + EACH_ONCE)


@pytest.mark.parametrize("count", [2, 8])
async def test_the_ids_of_another_cluster_are_not_used(node, submit, monkeypatch, count):
    interrupt(monkeypatch, node, 1, "unknown")
    await submit(ROWS[:count])
    first = node.identity
    monkeypatch.setattr(
        type(node), "identity", msgspec.structs.replace(node.identity, cluster_id="a-new-one")
    )
    assert (await submit(ROWS[:count]))[1]["ids"] == [str(count + 1 + at) for at in range(count)]
    monkeypatch.setattr(type(node), "identity", first)
    assert (await submit(ROWS[:count]))[1]["ids"][0] == "1", "the submit to the first cluster still goes on"


async def test_with_a_node_that_cannot_check_the_corrected_file_goes_on(node, call, submit, monkeypatch):
    post = Api.post_lines
    monkeypatch.setattr(
        Api, "post_lines", lambda api, path, lines: post(api, path.replace("check", "1"), lines)
    )
    code, answer = await submit([*ROWS[:7], {"body": {"order": "8"}}])
    assert code == 1
    assert re.match("f, line 8: body: .*6 tasks were stored before, up to the one in line 6", answer["error"])
    code, answer = await submit(ROWS, "--cluster", f"http://localhost:{call.port}")
    assert (code, "in a cluster that it named differently" in answer["error"]) == (2, True)
    assert ((await submit(ROWS))[0], orders(node)) == (0, EACH_ONCE)


def test_two_commands_at_once_do_not_share_their_ids(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    first = new_record("a", "b")
    first.add_run(1, 8)
    first.add_request(0, b"digest")
    assert list(earlier_records("a", "b")) == []
    assert "another command is submitting this file" in capsys.readouterr().err
    first.close()
    first.path.write_bytes(b"damaged" * 100)
    with pytest.raises(CliError, match="To submit all of them as new tasks, delete it"):
        list(earlier_records("a", "b"))
