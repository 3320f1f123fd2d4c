"""The command line's contract: exit codes, one JSON document, and errors with the field and the rule."""

import json
import os
import subprocess
import sys
from importlib.metadata import version
from urllib.parse import parse_qs, parse_qsl, urlsplit

import pytest

from oncekeeper.cli.program import COMMANDS, run
from oncekeeper.connection.discovery import http_token
from oncekeeper.node.cluster.directory import create, read_secret
from oncekeeper.node.cluster.free_ports import free_ports
from tests.support.cli_server import serving

COUNTS = {"waiting": 0, "delayed": 0, "running": 0, "suspect": 1, "executed": 1234, "dead": 0, "cancelled": 0}
STATUS = {
    "tasks": COUNTS,
    "held": 1,
    "idle": True,
    "fresh": True,
    "nodes": [],
    "partitions": [],
    "unreachable": [],
    "paused_queues": [],
    "unserved_queues": [],
}


def status_of(**counts):
    return {**STATUS, "tasks": COUNTS | counts, "idle": not any(counts.values())}


@pytest.fixture
def asking(monkeypatch, capsys, tmp_path):
    """Run a command against fake nodes: (exit code, document on standard output, text on standard error)."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ONCEKEEPER_TOKEN", "t0ken")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def ask(*arguments, nodes=()):
        if nodes:
            monkeypatch.setenv("ONCEKEEPER_CLUSTER", ",".join(node.url for node in nodes))
        else:
            monkeypatch.delenv("ONCEKEEPER_CLUSTER", raising=False)
        capsys.readouterr()
        code = run([*arguments, "--json"])
        said = capsys.readouterr()
        return code, json.loads(said.out), said.err

    return ask


def test_with_json_there_is_one_document_and_nothing_else(asking):
    with serving({"GET /v1/status": (200, STATUS)}) as node:
        assert asking("status", nodes=[node]) == (0, STATUS, "")
        assert node.asked[0].token == "Bearer t0ken"


@pytest.mark.parametrize("name", ["order 7, part 2", "key:1234", "0b9f6a1e-52c1-4c57-9d0e-6f1a2b3c4d5e"])
@pytest.mark.parametrize(
    ("words", "path"),
    [
        (["in-doubt", "resolve", "--executed", "--reason", "seen"], "/v1/suspects/rule"),
        (["in-doubt", "check"], "/v1/suspects/check"),
        (["task", "cancel"], "/v1/tasks/7/cancel"),
    ],
)
def test_a_command_that_changes_a_task_takes_its_key(asking, name, words, path):
    def search(asked):
        is_wanted = parse_qs(urlsplit(asked.path).query).get("key") == [name.removeprefix("key:")]
        return 200, {"tasks": [{"id": "7", "queue": "default"}] * is_wanted}

    outcome = {"id": "7", "outcome": "ruled" if "resolve" in words else "executed"}
    routes = {
        "GET /v1/tasks": search,
        "GET /v1/tasks/7": (200, {"state": "suspect", "fence": 3}),
        f"POST {path}": (200, {"outcomes": [outcome]}),
    }
    with serving(routes) as node:
        code, document, _ = asking(*words, name, "another", nodes=[node])
        assert (code, document["error"].partition(",")[0]) == (1, "found no task with the key 'another'")
        assert [each for each in node.asked if each.path == path] == []
        assert asking(*words, name, nodes=[node])[0] == 0
        assert node.asked[-1].path == path


def test_attention_names_each_need_with_its_command(asking, capsys):
    suspects = {
        "title": "2 tasks may have run",
        "command": "oncekeeper in-doubt list",
        "detail": "",
        "since": 850_000,
    }
    with serving({"GET /v1/attention": (200, {"needs": [suspects]})}) as node:
        asking("attention", nodes=[node])
        assert run(["attention"]) == 0
    assert capsys.readouterr().out == "2 tasks may have run (for 14m)\n    oncekeeper in-doubt list\n"


def test_all_dead_tasks_of_a_cause_are_retried_page_by_page(asking):
    pages = {
        "": {"tasks": [{"id": "3"}, {"id": "2"}], "next": "n1:5.0", "unreachable": []},
        "n1:5.0": {"tasks": [{"id": "1"}], "next": None, "unreachable": []},
    }

    def find(asked):
        query = dict(parse_qsl(asked.path.partition("?")[2]))
        assert (query["state"], query["cause"]) == ("dead", "v1:aa")
        return 200, pages[query.get("after", "")]

    retried = {"done": 2, "refused": [{"id": "1", "error": "its message is no longer kept"}]}
    with serving({"GET /v1/tasks": find, "POST /v1/tasks/retry": (200, retried)}) as node:
        command = "task", "retry", "--cause", "v1:aa"
        assert asking(*command, "--dry-run", nodes=[node])[:2] == (0, {"ids": ["3", "2", "1"]})
        assert asking(*command, nodes=[node])[:2] == (1, retried)
        assert json.loads(node.asked[-1].body)["ids"] == ["3", "2", "1"]
        assert asking(*command, "7", nodes=[node])[0] == 2


def test_a_token_of_a_role_is_another_one(asking):
    with serving({}) as node:
        code, said, _ = asking("token", "view", nodes=[node])
        assert (code, said["role"], len(said["token"])) == (0, "view", 64)
        assert asking("token", "root", nodes=[node])[0] == 2
        code, said, _ = asking("token", "worker", "--queues", "video, mail", nodes=[node])
        assert (code, said["token"][:-64]) == (0, "worker/mail,video/")
        for role, queues in (("view", "mail"), ("worker", ""), ("worker", "a/b")):
            assert asking("token", role, "--queues", queues, nodes=[node])[0] == 2


def test_it_says_which_release_is_installed(capsys):
    assert (run(["--version"]), capsys.readouterr().out) == (0, f"{version('oncekeeper')}\n")


def test_without_json_a_person_gets_a_table(asking, capsys):
    with serving({"GET /v1/status": (200, STATUS)}) as node:
        asking("status", nodes=[node])
        assert run(["status"]) == 0
    said = capsys.readouterr()
    assert "executed     1,234" in said.out
    assert "1 task in doubt waits for a person" in said.err


NODES = [{"node": name, "partitions": [at] * (at < 2)} for at, name in enumerate(("n1", "n2", "n4"))]


@pytest.mark.parametrize(
    ("fields", "remark"),
    [
        ({"voters": ["n1"]}, "only n1 votes, and without it no task starts; the other nodes have no vote"),
        ({"voters": ["n1", "n2", "n3"]}, "n1, n2, n3 vote, and 0 of them may fail; the other nodes have no"),
        ({"nodes": [NODES[0] | {"lacks": "log"}]}, "n1 has no log, so more tasks may wait than are counted"),
    ],
)
def test_status_says_who_votes_and_which_node_cannot_work(asking, capsys, fields, remark):
    status = {**STATUS, "nodes": NODES, "partitions": [{}, {}], "unreachable": ["n3"], **fields}
    with serving({"GET /v1/status": (200, status)}) as node:
        assert run(["status", "--cluster", node.url]) == 0
    assert remark in capsys.readouterr().err


def test_without_json_an_error_is_one_line_on_standard_error(capsys):
    assert run(["submit", "shop.x", "--count", "2", "--key", "a"]) == 2
    assert capsys.readouterr() == ("", "error: key=a names one task, so count=2 must be 1\n")


def test_no_cluster_at_all_is_unreachable(asking):
    code, document, _ = asking("status")
    assert code == 3
    assert "oncekeeper-data/cluster.json does not exist" in document["error"]


def test_a_cluster_whose_nodes_are_down_is_unreachable(asking, tmp_path):
    create(tmp_path / "oncekeeper-data", nodes=3, app="shop:app", app_dir=tmp_path)
    code, document, _ = asking("nodes")
    assert code == 3
    assert "is stopped" in document["error"]


def test_a_directory_gives_the_token(asking, tmp_path):
    cluster = create(tmp_path / "oncekeeper-data", nodes=1, app="shop:app", app_dir=tmp_path, http_tls=False)
    with serving({"GET /v1/status": (200, STATUS)}) as node:
        path = cluster.dir / "cluster.json"
        path.write_text(path.read_text().replace(str(cluster.peers["n1"].http), f"127.0.0.1:{node.port}"))
        assert asking("status")[0] == 0
        assert node.asked[0].token == f"Bearer {http_token(read_secret(cluster.dir))}"


def test_nodes_are_tried_in_turn(asking):
    with (
        serving({"GET /v1/status": (503, {"error": "no quorum"})}) as lost,
        serving({"GET /v1/status": (200, STATUS)}) as well,
    ):
        assert asking("status", nodes=[lost, well])[0] == 0
        assert (len(lost.asked), len(well.asked)) == (1, 1)


def test_nodes_without_a_quorum_are_unreachable_and_say_so(asking):
    with serving({"GET /v1/status": (503, {"error": "no quorum"})}) as lost:
        code, document, _ = asking("status", nodes=[lost])
    assert code == 3
    assert "no quorum" in document["error"]


@pytest.mark.parametrize("verb", ["cancel", "retry"])
def test_several_tasks_are_steered_at_once_and_each_refusal_is_told(asking, verb):
    late = {"error": "it is executed already", "field": None, "outcome": "too late"}
    answers = {
        f"POST /v1/tasks/1/{verb}": (200, {"id": "1"}),
        f"POST /v1/tasks/2/{verb}": (409, late),
        f"POST /v1/tasks/3/{verb}": (200, {"id": "3"}),
        "POST /v1/tasks/cancel": (200, {"done": 2, "refused": [{"id": "2", "error": late["error"]}]}),
    }
    with serving(answers) as node:
        code, document, said = asking("task", verb, "1", "2", "3", nodes=[node])
        assert asking("task", verb, "1", nodes=[node])[:2] == (0, {"id": "1"})
    assert code == 1
    assert [(each["id"], each.get("error")) for each in document] == [
        ("1", None), ("2", late["error"]), ("3", None),
    ]  # fmt: skip
    assert "2: it is executed already" in said


def test_thousands_of_tasks_are_cancelled_with_a_request_for_each_thousand(asking):
    ids = [*map(str, range(1, 2_501))]
    with serving({"POST /v1/tasks/cancel": (200, {"done": 1_000, "refused": []})}) as node:
        code, document, _ = asking("task", "cancel", *ids, nodes=[node])
    assert (code, len(node.asked)) == (0, 3)
    assert document == [{"id": each, "outcome": "cancelled", "state": "cancelled"} for each in ids]


def test_a_refusal_is_a_failure_with_its_field(asking):
    refusal = {"error": "handler: 'shop.x' is not registered", "field": "handler"}
    answers = {"POST /v1/ids": (200, {"start": 5, "count": 1}), "POST /v1/tasks": (400, refusal)}
    with serving(answers) as node:
        code, document, _ = asking("submit", "shop.x", nodes=[node])
    assert (code, document["error"], document["field"]) == (1, refusal["error"], "handler")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["frob"], "No such command 'frob'."),
        (["status", "--frob"], "No such option: --frob"),
        (["submit"], "handler is missing"),
        (["submit", "shop.x", "--body", "{"], "body={ is no JSON"),
        (["submit", "shop.x", "--body", "[1]"], "body=[1] must be a JSON object"),
        (
            ["submit", "shop.x", "--ttr", "-3s"],
            "ttr=-3s must be a duration such as 200ms, 10s",
        ),
        (["submit", "shop.x", "--ttr", "0"], "ttr=0 must be at least 1ms"),
        (["submit", "shop.x", "--time-limit", "0"], "time-limit=0 must be at least 1ms"),
        (["submit", "shop.x", "--time-limit", "1", "--ttr", "1"], "--ttr is the older name of --time-limit"),
        (["submit", "shop.x", "--when-due", "run"], "--when-due needs --delay or --at"),
        (["submit", "shop.x", "--when-due", "run", "--then", "run"], "--then is the older name of"),
        (["submit", "shop.x", "--count", "0"], "count=0 must be from 1 to"),
        (["submit", "shop.x", "--count", "2", "--key", "a"], "key=a names one task, so count=2 must be 1"),
        (["submit", "shop.x", "--file", "none.jsonl"], "file=none.jsonl: there is no such file"),
        (["task", "cancel", "9" * 30], "id="),
        (["task", "list", "--state", "odd"], "Invalid value for '--state'"),
        (["suspect", "rule", "1"], "say either --executed or --not-executed"),
        (["suspect", "rule", "--executed"], "name the tasks, or say --all"),
        (["suspect", "rule", "1", "--executed"], "reason is missing"),
        (["demo", "--orders", "3"], "orders=3 must be from 100"),
        (["cluster", "up"], "app is missing"),
        (["cluster", "up", "--app", "shop:"], "app='shop:' must be MODULE:APP"),
    ],
)
def test_bad_usage_ends_with_2_and_names_what_is_wrong(asking, arguments, message):
    code, document, _ = asking(*arguments)
    assert code == 2
    assert document["error"].startswith(message)


def ids_and_tasks():
    """Answers of a node that numbers from 100 on and takes every task."""
    given = {"next": 100}

    def ids(asked):
        count = json.loads(asked.body)["count"]
        start = given["next"]
        given["next"] = given["next"] + count
        return 200, {"start": start, "count": count}

    def tasks(asked):
        messages = [json.loads(line) for line in asked.body.splitlines()]
        return 200, {"ids": [message.get("id", "k" + "0" * 32) for message in messages], "duplicates": 0}

    return {"POST /v1/ids": ids, "POST /v1/tasks": tasks}


def test_a_submit_whose_answer_is_lost_names_its_ids_and_can_be_repeated(asking):
    answers = ids_and_tasks()
    take = answers["POST /v1/tasks"]
    answers["POST /v1/tasks"] = lambda asked: (take(asked), (504, {"error": "may or may not be stored"}))[1]
    with serving(answers) as node:
        code, document, _ = asking("submit", "shop.x", nodes=[node])
        assert (code, document["ids"]) == (4, ["100"])
        assert "it may have been stored as 100. Repeat the command with --id 100" in document["error"]
        code, document, _ = asking("submit", "shop.x", "--count", "3", nodes=[node])
        assert (code, document["ids"]) == (4, ["101", "102", "103"])
        assert "(--count 3) with --id 101" in document["error"]
        assert asking("submit", "shop.x", "--key", "a", nodes=[node])[0] == 4
        answers["POST /v1/tasks"] = take
        code, document, _ = asking("submit", "shop.x", "--count", "3", "--id", "101", nodes=[node])
        assert (code, document["ids"]) == (0, ["101", "102", "103"])


def test_a_submit_is_unknown_only_if_a_node_may_have_got_it(asking):
    answers = ids_and_tasks()
    with serving(answers) as node:
        answers["POST /v1/tasks"] = (503, {"error": "no quorum", "field": None})
        assert asking("submit", "shop.x", nodes=[node])[0] == 3
        answers["POST /v1/tasks"] = lambda asked: 1 // 0  # the connection ends without an answer
        assert asking("submit", "shop.x", nodes=[node])[0] == 4


def test_a_refusal_after_a_lost_answer_keeps_the_ids_of_a_file(asking, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "tasks.jsonl").write_text('{"body": {"n": 1}}\n{"body": {"n": 2}}\n')
    answers = ids_and_tasks()
    command = ("submit", "shop.x", "--file", "tasks.jsonl")
    take = answers["POST /v1/tasks"]
    failures = [(503, {"error": "upstream reset"}), (429, {"error": "too many requests"})]
    answers["POST /v1/tasks"] = lambda asked: failures.pop(0) if failures else take(asked)
    with serving(answers) as first, serving(answers) as second:
        code, document, _ = asking(*command, nodes=[first, second])
        assert (code, document.get("ids")) == (4, ["100", "101"])
        code, document, _ = asking(*command, nodes=[first, second])
        assert (code, document["ids"]) == (0, ["100", "101"])


def test_ids_are_fixed_before_the_tasks_are_sent(asking):
    with serving(ids_and_tasks()) as node:
        code, document, _ = asking("submit", "shop.x", "--body", '{"a":1}', "--count", "3", nodes=[node])
        sent = [json.loads(line) for line in node.asked[1].body.splitlines()]
    assert (code, document) == (0, {"ids": ["100", "101", "102"], "duplicates": 0})
    assert sent == [{"handler": "shop.x", "body": {"a": 1}, "id": str(number)} for number in (100, 101, 102)]


def test_what_got_no_answer_is_sent_again_under_the_same_ids(asking):
    unknown = (504, {"error": "may or may not be stored", "unknown": True})
    answers = ids_and_tasks()
    with serving(answers | {"POST /v1/tasks": unknown}) as first, serving(answers) as second:
        code, document, _ = asking("submit", "shop.x", nodes=[first, second])
        tries = [asked.body for node in (first, second) for asked in node.asked if asked.path == "/v1/tasks"]
    assert (code, document["ids"]) == (0, ["100"])
    assert len(tries) == 2
    assert tries[0] == tries[1]


def test_a_file_of_tasks_is_sent_line_by_line(asking, tmp_path):
    lines = [{"body": {"n": 1}, "key": "a"}, {"body": {"n": 2}, "handler": "shop.y"}]
    (tmp_path / "tasks.jsonl").write_text("".join(json.dumps(line) + "\n\n" for line in lines))
    with serving(ids_and_tasks()) as node:
        code, document, _ = asking("submit", "shop.x", "--ttr", "30s", "--file", "tasks.jsonl", nodes=[node])
        sent = [json.loads(line) for line in node.asked[1].body.splitlines()]
    assert (code, len(document["ids"])) == (0, 2)
    assert sent == [
        {"handler": "shop.x", "ttr_ms": 30000, "body": {"n": 1}, "key": "a"},
        {"handler": "shop.y", "ttr_ms": 30000, "body": {"n": 2}, "id": "100"},
    ]


def test_a_field_that_is_null_is_absent_so_a_repeated_file_has_the_same_ids(asking, tmp_path):
    line = {"body": {"n": None}, "key": None, "id": None, "handler": None, "ttr_ms": None}
    (tmp_path / "tasks.jsonl").write_text(json.dumps(line))
    with serving(ids_and_tasks()) as node:
        asking("submit", "shop.x", "--ttr", "30s", "--file", "tasks.jsonl", "--id", "7", nodes=[node])
        sent = [json.loads(asked.body) for asked in node.asked]
    assert sent == [{"handler": "shop.x", "ttr_ms": 30000, "body": {"n": None}, "id": "7"}]


def test_a_bad_line_is_named_before_anything_is_submitted(asking, tmp_path):
    (tmp_path / "tasks.jsonl").write_text('{"body": {}}\n{"body": 1}\n')
    with serving(ids_and_tasks()) as node:
        code, document, _ = asking("submit", "shop.x", "--file", "tasks.jsonl", nodes=[node])
        assert node.asked == []
    assert code == 2
    assert document["error"].startswith("tasks.jsonl, line 2: body must be an object")


@pytest.mark.parametrize("flags", [[], ["--idle"]])
def test_waiting_ends_when_the_cluster_says_that_it_is_idle(asking, flags):
    said = iter([status_of(waiting=2), status_of(running=1), status_of()])
    with serving({"GET /v1/status": lambda asked: (200, next(said))}) as node:
        code, document, _ = asking("wait", *flags, nodes=[node])
    assert (code, document["idle"], document["tasks"]) == (0, True, COUNTS)


def test_waiting_goes_on_while_a_task_in_doubt_needs_no_person(asking):
    said = iter([status_of() | {"held": 0}, status_of(running=1) | {"held": 0}, status_of()])
    with serving({"GET /v1/status": lambda asked: (200, next(said))}) as node:
        code, document, _ = asking("wait", "--idle", nodes=[node])
        assert (code, document["idle"], len(node.asked)) == (0, True, 3)


@pytest.mark.parametrize(("waiting", "no_container", "expected"), [(0, True, 3), (1, True, 0), (0, False, 0)])
def test_waiting_gives_up_if_only_an_outbox_is_left_and_no_container_reads_it(
    asking, monkeypatch, waiting, no_container, expected
):
    """No task would make an autoscaler start a container, so the command would wait for ever."""
    monkeypatch.setattr("oncekeeper.cli.status.SILENCE_S_MAX", 0.05)
    unread = status_of(waiting=waiting) | {"idle": False, "outbox": None, "no_container": no_container}
    said = iter([unread, unread, unread, status_of()])
    with serving({"GET /v1/status": lambda asked: (200, next(said))}) as node:
        code, document, _ = asking("wait", "--idle", nodes=[node])
    assert (code, "no container runs" in document.get("error", "")) == (expected, expected == 3)


def test_waiting_in_vain_is_a_failure(asking):
    with serving({"GET /v1/status": (200, status_of(waiting=2))}) as node:
        code, document, _ = asking("wait", "--idle", "--timeout", "0", nodes=[node])
    assert code == 1
    assert document["error"] == "not idle after 0 s: 2 waiting"


def test_all_that_wait_for_a_person_are_resolved_under_the_fences_that_were_listed(asking):
    def page(asked):
        first = "after" not in asked.path
        checked = {"id": "9", "fence": 5, "held": False}  # a check will tell: nobody's to rule on
        row = {"id": "1", "fence": 3, "held": True} if first else {"id": "2", "fence": 4, "held": True}
        return 200, {"suspects": [row, checked], "next": "1" if first else None}

    def ruled(asked):
        return 200, {"outcomes": [{"id": each, "outcome": "ruled"} for each in json.loads(asked.body)["ids"]]}

    with serving({"GET /v1/suspects": page, "POST /v1/suspects/rule": ruled}) as node:
        told = ["--not-executed", "--reason", "the bank says so", "--by", "ada"]
        code, document, _ = asking("in-doubt", "resolve", "--all", *told, nodes=[node])
        asked = json.loads(node.asked[-1].body)
    assert (code, document["ruled"]) == (0, 2)
    assert asked == {
        "ids": ["1", "2"],
        "fences": [3, 4],
        "verdict": "not_executed",
        "by": "ada",
        "reason": "the bank says so",
    }


@pytest.mark.parametrize("command", ["in-doubt resolve", "suspect rule"])
def test_a_resolution_names_the_current_fence_or_the_given_one(asking, command):
    def ruled(asked):
        return 200, {"outcomes": [{"id": "1", "outcome": "ruled"}]}

    suspect = (200, {"id": "1", "state": "suspect", "fence": 7})
    with serving({"GET /v1/tasks/1": suspect, "POST /v1/suspects/rule": ruled}) as node:
        for options, fence in ([], 7), (["--fence", "3"], 3):
            told = ["--executed", "--reason", "r", *options]
            assert asking(*command.split(), "1", *told, nodes=[node])[0] == 0
            assert json.loads(node.asked[-1].body)["fences"] == [fence]


def test_a_resolution_that_misses_a_task_in_doubt_is_a_failure(asking):
    outcomes = [{"id": "2", "outcome": "no suspect: executed"}, {"id": "1", "outcome": "ruled"}]
    answers = {
        "GET /v1/tasks/1": (200, {"state": "suspect", "fence": 3}),
        "GET /v1/tasks/2": (200, {"state": "executed", "fence": None}),
        "POST /v1/suspects/rule": (200, {"ruled": 1, "outcomes": outcomes[1:]}),
    }
    with serving(answers) as node:
        code, document, _ = asking(
            "in-doubt", "resolve", "1", "2", "--executed", "--reason", "r", nodes=[node]
        )
    assert (code, document["ruled"], document["outcomes"]) == (1, 1, outcomes)


def test_a_resolution_under_an_old_fence_says_that_the_task_was_lost_again(asking):
    outcomes = [{"id": "1", "outcome": "lost again"}]
    refused = (409, {"error": "none of these tasks is in doubt", "field": "ids", "outcomes": outcomes})
    with serving({"POST /v1/suspects/rule": refused}) as node:
        told = ["--fence", "3", "--executed", "--reason", "r"]
        code, document, _ = asking("in-doubt", "resolve", "1", *told, nodes=[node])
    assert (code, document["ruled"], document["outcomes"]) == (1, 0, outcomes)


def test_checks_are_asked_again_and_what_stays_in_doubt_is_a_failure(asking):
    outcomes = [
        {"id": "1", "outcome": "executed"},
        {"id": "2", "outcome": "its check could not tell: no bank"},
    ]
    rows = [{"id": each["id"], "fence": 3, "held": True} for each in outcomes]
    answers = {
        "GET /v1/suspects": (200, {"suspects": rows, "next": None}),
        "POST /v1/suspects/check": (200, {"ruled": 1, "outcomes": outcomes}),
    }
    with serving(answers) as node:
        code, document, _ = asking("in-doubt", "check", "--all", "--by", "ada", nodes=[node])
        assert json.loads(node.asked[-1].body) == {"ids": ["1", "2"], "fences": [3, 3], "by": "ada"}
    assert (code, document["outcomes"]) == (1, outcomes)
    refused = (409, {"error": "none was decided", "field": "ids", "outcomes": outcomes[1:]})
    with serving({**answers, "POST /v1/suspects/check": refused}) as node:
        code, document, _ = asking("in-doubt", "check", "--all", nodes=[node])
    assert (code, document["outcomes"]) == (1, outcomes[1:])


def test_a_stopped_cluster_goes_down_at_once(asking, tmp_path):
    cluster = create(tmp_path / "oncekeeper-data", nodes=3, app="shop:app", app_dir=tmp_path)
    code, document, _ = asking("cluster", "down")
    assert (code, document) == (0, {"dir": str(cluster.dir), "stopped": [], "killed": []})


def test_a_node_that_is_not_of_the_cluster_cannot_be_started(asking, tmp_path):
    create(tmp_path / "oncekeeper-data", nodes=2, app="shop:app", app_dir=tmp_path)
    code, document, _ = asking("cluster", "start", "n7")
    assert (code, document["error"]) == (2, "node=n7 is not one of n1, n2")


def test_a_configuration_is_shown_with_where_it_came_from(asking, tmp_path):
    create(tmp_path / "oncekeeper-data", nodes=2, app="shop:app", app_dir=tmp_path)
    code, document, _ = asking("config", "show", "--node", "n2", "--set", "io_threads=3")
    assert code == 0
    assert (document["config"]["node_id"], document["config"]["io_threads"]) == ("n2", 3)
    assert (document["origins"]["io_threads"], document["origins"]["app"]) == ("--set", "cluster.json")


HEAVY = ["aiohttp", "asyncio", "httpx", "sqlalchemy", "rich", "oncekeeper.client", "pysyncobj"]


@pytest.mark.parametrize(
    ("arguments", "heavy"),
    [(["status", "--json"], HEAVY), (["--help"], [*HEAVY, "http.client", "msgspec"])],
    ids=["status", "help"],
)
def test_a_command_imports_none_of_what_it_does_not_need(arguments, heavy):
    """Imports take most of the time that a person waits for a short command."""
    program = (
        f"import sys; from oncekeeper.cli.program import run; run({arguments});"
        f"print([name for name in {heavy} if name in sys.modules], file=sys.stderr)"
    )
    port = free_ports(1)[0]
    ran = subprocess.run(
        [sys.executable, "-c", program],
        env={"ONCEKEEPER_CLUSTER": f"http://127.0.0.1:{port}", "ONCEKEEPER_TOKEN": "t0ken", "PATH": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.stderr.strip().splitlines()[-1] == "[]"


def test_the_list_of_commands_has_each_with_its_help_text_and_those_of_other_packages(capsys):
    assert run(["--help"]) == 0
    page = " ".join(capsys.readouterr().out.split())
    for name, (_, text) in COMMANDS.items():
        assert (f" {name} {text}" in page) == (name != "suspect")
    assert " simulate Run clusters of simulated machines, links, disks and clocks;" in page
    assert run([]) == 2
    assert " ".join(capsys.readouterr().out.split()) == page


@pytest.mark.nightly
def test_a_shell_completes_the_options_of_a_command(tmp_path):
    asked = {
        "_ONCEKEEPER_COMPLETE": "complete_bash",
        "COMP_WORDS": "oncekeeper status --l",
        "COMP_CWORD": "2",
    }
    program = "import sys; sys.argv = ['oncekeeper']; from oncekeeper.cli import main; main()"
    ran = subprocess.run(
        [sys.executable, "-c", program], env=os.environ | asked, capture_output=True, text=True
    )
    assert ran.stdout.split() == ["--local"]


def test_nodes_says_for_whom_the_next_version_of_the_ledger_waits(capsys):
    from oncekeeper.cli.status import print_nodes

    told = {"up": True, "pid": 1, "role": "follower", "term": 1, "applied_index": 1, "takes_work": True}
    told |= {"running": 0, "http": "h", "raft": "r", "ledger_version": 1}
    old = {"node": "n1", "ledger_version_known": 1}
    new = {"node": "n2", "ledger_version_known": 2}
    down = {"node": "n3", "up": False, "error": "refused"}
    print_nodes([told | old, told | new, down])
    assert "the ledger has version 1: version 2 waits for n1 and n3" in capsys.readouterr().err
    print_nodes([told | old])
    assert capsys.readouterr().err == ""
