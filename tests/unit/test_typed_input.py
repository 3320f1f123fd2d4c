"""Files as people save them, and values as people type them, give the result of clean ones, or name the cause."""

from __future__ import annotations

import json
import os
import re
import shlex
import threading
from collections import Counter
from datetime import datetime
from unittest import mock

import pytest

from oncekeeper.cli.logs import printer
from oncekeeper.cli.program import run
from oncekeeper.connection.discovery import find_cluster
from oncekeeper.console.settings import BadSettings, read_settings
from oncekeeper.declarations.limits import parse_rate
from oncekeeper.encryption.key_source import Source, id_of_key
from oncekeeper.errors import LogUnusable, NoCluster
from oncekeeper.log.kafka.settings import read_file
from oncekeeper.node.cluster.config import ConfigError, load_config
from oncekeeper.node.cluster.directory import change_shared, create, read_secret
from oncekeeper.text.units import duration_ms, size_bytes
from tests.support.cli_server import serving

SAVED = {
    "clean": lambda text: text.encode(),
    "with a mark": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "by PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "old line ends, none at the end": lambda text: text.replace("\n", "\r").rstrip().encode(),
}
saved = pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
BODIES = [
    '{"name":"Zoë\u2028M","amount":12345678901234567.89}',
    '{"amount":19.90,"n":[1e400,100000000000000000000001]}',
]
LINES = [f'{{"handler": "t.pay", "body": {body}}}' for body in BODIES]
SPREAD = [line.replace("{", "{\n  ").replace(",", ",\n  ").replace("}", "\n}") for line in LINES]
KEY = bytes([7] * 32)
OTHER = bytes([6] * 32)


def private(path, content):
    path.write_bytes(content)
    path.chmod(0o600)
    return path


@pytest.fixture
def node(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def take(asked):
        return 200, {"ids": [json.loads(line)["id"] for line in asked.body.split(b"\n")[:-1]]}

    ids = {"POST /v1/ids": lambda asked: (200, {"start": 1, **json.loads(asked.body)})}
    with serving({**ids, "POST /v1/tasks": take, "GET /v1/tasks": (200, {"tasks": []})}) as fake:
        monkeypatch.setenv("ONCEKEEPER_CLUSTER", f"{fake.url}/v1/\n")
        monkeypatch.setenv("ONCEKEEPER_TOKEN", "the-token\n")
        yield fake


def sent_bodies(node):
    lines = [
        line for asked in node.asked if asked.path == "/v1/tasks" for line in asked.body.split(b"\n")[:-1]
    ]
    return [line.decode().partition('"body":')[2].rpartition(',"id"')[0] for line in lines]


@saved
@pytest.mark.parametrize(
    "text",
    [
        "\n".join(LINES) + "\n\n",
        "\n".join(SPREAD),
        f"[{','.join(LINES)}]",
        "\n[\n" + ",\n".join(SPREAD) + "\n]\n",
    ],
    ids=["lines", "as jq prints", "array", "spread array"],
)
def test_a_file_of_tasks_arrives_with_all_its_digits(node, tmp_path, save, text):
    assert run(["submit", "--file", str(private(tmp_path / "tasks", save(text)))]) == 0
    assert sent_bodies(node) == BODIES
    assert {asked.token for asked in node.asked} == {"Bearer the-token"}


def test_the_tasks_to_wait_for_may_be_a_list(node):
    assert run(["submit", "t.pay", "--after", "17, 20-29\r", "--after", "5.with_children"]) == 0
    assert json.loads(node.asked[-1].body)["after"] == ["17", "20-29", "5.with_children"]


def test_a_body_keeps_its_digits(node):
    assert run(["submit", "t.pay", "--body", ' {"amount":\n 19.90} ']) == 0
    assert sent_bodies(node) == ['{"amount":19.90}']


def test_tasks_may_come_through_a_pipe(node, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Thread(target=pipe.write_text, args=("\n".join(LINES),))
    writer.start()
    assert run(["submit", "--file", str(pipe)]) == 0
    writer.join()
    assert sent_bodies(node) == BODIES


def test_requests_stay_small_however_the_sizes_of_tasks_alternate(node, tmp_path):
    lines = [json.dumps({"body": {"text": "x" * (240_000 * (at % 2))}}) for at in range(40)]
    assert (
        run(["submit", "t.pay", "--file", str(private(tmp_path / "tasks", "\n".join(lines).encode()))]) == 0
    )
    assert len(sent_bodies(node)) == 40
    assert max(len(asked.body) for asked in node.asked) < 1_500_000


@pytest.mark.parametrize(
    ("second", "cause"),
    [
        ('{"body": {"name": "Zoë"}}'.encode("cp1252"), "line 2 is not UTF-8: save the file as UTF-8"),
        (b'{"body": {"n": 1,}}', "no comma before a closing bracket"),
        (b"{'body': {}}", "line 2, column 2: JSON needs straight double quotes"),
        (b'{"body": {"n": None}}', "true, false and null"),
        (b'{"body": {"n": NaN}}', "line 2: JSON has no NaN"),
        (b"# the rest\n", "line 2, column 1: JSON allows no comments"),
        (b'{"body": {', "the text ends before the JSON does"),
        (b"[1]", "line 2, column 2: a task must be an object"),
        (b'{"body": {"n": ' + b"[" * 100_000, "nested too deeply"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_wrong_file_is_refused_with_its_cause_and_nothing_is_sent(node, tmp_path, capsys, second, cause):
    assert (
        run(["submit", "t.pay", "--file", str(private(tmp_path / "tasks", b'{"body": {}}\n' + second))]) == 2
    )
    assert cause in capsys.readouterr().err
    assert node.asked == []


@saved
def test_a_key_in_a_comment_is_no_key(tmp_path, save):
    text = f"# by Jürgen, who\x0c used: {OTHER.hex()},{OTHER.hex()}\n{KEY.hex()}  # new, 24 December\n"
    assert Source("file", str(private(tmp_path / "keys", save(text)))).read() == {id_of_key(KEY): KEY}


def test_a_wrong_key_is_named_by_its_line_whatever_the_comments_have(tmp_path):
    file = private(tmp_path / "keys", f"# Jürgen\n{KEY.hex()},{OTHER.hex()}\n123\n".encode("cp1252"))
    with pytest.raises(LogUnusable, match="line 3 must be a key"):
        Source("file", str(file)).read()


@saved
def test_files_of_settings_may_be_saved_by_any_editor(tmp_path, save):
    cluster = create(tmp_path / "d", nodes=1, app="shop:app", app_dir=tmp_path)

    def all_read():
        return (
            load_config(cluster.config_path("n1"), env={}),
            find_cluster(cluster.dir),
            read_secret(cluster.dir),
        )

    clean = all_read()
    for file in (cluster.config_path("n1"), cluster.dir / "cluster.json", cluster.dir / "secret"):
        file.write_bytes(save(file.read_text()))
    assert all_read() == clean
    change_shared(cluster.dir, {})
    assert read_file(private(tmp_path / "kafka", save("client.id=ä\n"))) == {"client.id": "ä"}
    console = private(tmp_path / "console.toml", save('webhook = "https://chat.example/x"\n'))
    assert read_settings(console).webhook == "https://chat.example/x"


def test_a_comma_too_many_in_the_clusters_file_is_named(tmp_path):
    cluster = create(tmp_path / "d", nodes=1, app="shop:app", app_dir=tmp_path)
    file = cluster.dir / "cluster.json"
    file.write_text(file.read_text().rstrip().removesuffix("}") + ",}")
    with pytest.raises(ConfigError, match="no comma before a closing bracket"):
        load_config(cluster.config_path("n1"), env={})
    with pytest.raises(NoCluster, match="no comma before a closing bracket"):
        find_cluster(cluster.dir)


def test_a_field_that_contradicts_itself_is_refused(tmp_path):
    cluster = create(tmp_path / "d", nodes=1, app="shop:app", app_dir=tmp_path)
    file = cluster.dir / "cluster.json"
    file.write_text(file.read_text().replace("{", '{"app": "new:app",', 1))
    with pytest.raises(ConfigError, match="the field 'app' stands twice, with different values"):
        load_config(cluster.config_path("n1"), env={})


@pytest.mark.parametrize(("line", "cause"), [
    ('url =\u00a0"hunter2"', "invisible character (U+00A0)"), ("```toml", "fence of Markdown"),
    ("url = “hunter2”", "straight quotes"), ("; hunter2", "begin with #"), ("tls = True", "true and false"),
    ('url = "C:\\hunter2"', "single quotes"), ('listen = "hunter2"', "stands twice"), ("url =", "value is missing"),
    ("url = hunter2", "needs quotes"), ("memory_bytes_max = 2GB", "needs quotes"),
])  # fmt: skip
def test_a_usual_mistake_in_toml_is_named_without_the_value(tmp_path, line, cause):
    file = private(tmp_path / "some.toml", f'listen = "x"\r\n{line}\r\n'.encode())
    for read, refusal in ((read_settings, BadSettings), (load_config, ConfigError)):
        with pytest.raises(refusal, match=f"line 2, column .*{re.escape(cause)}") as refused:
            read(file)
        assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize("value", ['"hunter2"', "'hunter2'", "hunter2 # of May", r"hunter2\=", "hunter2\\"])
def test_marks_of_other_files_stay_in_a_kafka_setting_with_a_warning(tmp_path, caplog, value):
    file = private(tmp_path / "kafka", f"client.id=a#b\nsasl.password={value}\n".encode())
    assert read_file(file) == read_file(file) == {"client.id": "a#b", "sasl.password": value}
    (warning,) = caplog.messages
    assert re.fullmatch(r".*kafka:2: .* a part of the value of sasl\.password", warning)
    assert "hunter2" not in warning


def test_a_login_in_the_form_of_java_is_named_also_if_it_has_several_lines(tmp_path):
    file = private(tmp_path / "kafka", b'sasl.jaas.config=PlainLoginModule \\\n  required username="a";\n')
    with pytest.raises(LogUnusable, match=r"give sasl\.username and sasl\.password"):
        read_file(file)


def test_settings_take_units_and_usual_words(tmp_path):
    path = create(tmp_path / "d", nodes=1, app="shop:app", app_dir=tmp_path).config_path("n1")
    tls = load_config(path, env={}).tls
    given = {
        "MEMORY_BYTES_MAX": "2GiB",
        "DRAIN_MS_MAX": "1m 30s",
        "CHECK_WAIT_MS": "500\n",
        "LOG_EXECUTED": "On",
    }
    given |= {"TLS": str(int(tls)), "SESSION_TIMEOUT_MS": "4s"}
    config = load_config(path, env={f"ONCEKEEPER_{name}": value for name, value in given.items()})
    found = (config.memory_bytes_max, config.drain_ms_max, config.check_wait_ms, config.log_executed)
    assert found == (2 << 30, 90_000, 500, True)
    with pytest.raises(ConfigError, match="memory_bytes_max=2048 is in bytes"):
        load_config(path, {"memory_bytes_max": "2048"}, env={})


def test_values_may_be_typed_in_the_usual_ways():
    durations = {
        "5min": 300,
        "1h 30m": 5400,
        "1w": 604_800,
        "2 Days": 172_800,
        "90": 90,
        ".5s": 0.5,
        "1H": 3600,
    }
    assert {text: duration_ms(text) / 1000 for text in durations} == durations
    sizes = {"500MiB": 500 << 20, "500 mb": 500_000_000, "1.5G": 1_500_000_000, "2Gi": 2 << 30, "17": 17}
    assert {text: size_bytes(text) for text in sizes} == sizes
    rates = {"10/min": (10, 60_000), "10 per minute": (10, 60_000), "5 / 30 s": (5, 30_000)}
    assert {text: parse_rate(text) for text in rates} == rates


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["submit", "t.pay", "--ttr", "1h30"], "each number needs its unit"),
        (["task", "list", "--since", "1766000000"], "must be a date or time"),
        (["task", "list", "--since", "2026-13-01"], "must be a date or time"),
        (["submit", "t.pay", "--key", os.fsdecode(b"J\xfcrgen")], "is not UTF-8"),
        (["cluster", "up", "--timeout", "soon"], "must be a duration"),
    ],
)
def test_a_value_that_could_mean_two_things_is_refused(node, capsys, arguments, cause):
    assert (run(arguments), node.asked) == (2, [])
    assert cause in capsys.readouterr().err


def test_a_time_may_be_copied_from_why(node):
    copied = "2026-01-24 18:00:00.519 UTC"
    assert run(["task", "list", "--since", copied, "--json"]) == 0
    assert "since=2026-01-24T18:00:00.519Z" in node.asked[0].path.replace("%3A", ":")
    assert run(["submit", "t.pay", "--at", copied]) == 0
    assert json.loads(node.asked[-1].body)["due"] == "2026-01-24T18:00:00.519Z"


@pytest.mark.parametrize("typed", ["2026-12-24", "20261224", "2026-12-24 00:00"])
def test_a_date_means_midnight_on_this_machine(node, typed):
    assert run(["task", "list", "--since", typed, "--json"]) == 0
    since = node.asked[0].path.partition("since=")[2].partition("&")[0].replace("%3A", ":")
    assert datetime.fromisoformat(since) == datetime(2026, 12, 24).astimezone()


@pytest.mark.parametrize(
    ("address", "token"),
    [("http://a:1", "sec\nret"), ("http://a:1", "sécret"), ("http://me:secret@a:1", "t")],
)
def test_a_wrong_token_or_address_is_refused_without_its_secret(address, token):
    with pytest.raises(NoCluster) as refused:
        find_cluster(address, {"ONCEKEEPER_TOKEN": token})
    assert "ret" not in str(refused.value)


def test_text_of_users_cannot_steer_the_terminal_or_forge_a_line(node, capsys):
    text = "a\x1b[2J\x9b2J\rb\nIt was executed."
    row = {"id": "1", "state": "dead", "handler": "t.pay", "error": text, "key": text}
    node.answers |= {"GET /v1/tasks/1": (200, row), "GET /v1/tasks/1/why": (200, {"story": [text]})}
    node.answers["POST /v1/tasks/1/retry"] = (409, {"error": text})
    for arguments in (["task", "show", "1"], ["task", "retry", "1"], ["why", "1", "--json"], ["why", "1"]):
        run(arguments)
        printed = "".join(capsys.readouterr())
        assert "2J" in printed
        assert not set(printed) & set("\x1b\x9b\r")
        if "--json" in arguments:
            assert json.loads(printed) == {"story": [text]}
    assert len(printed.splitlines()) == 1


@pytest.mark.parametrize("command", ["attention", "task list", "logs"])
def test_text_of_users_cannot_steer_the_terminal_in_lists_and_logs(node, capsys, command):
    text = "a\x1b[2J\x9b2J\rb"
    need = {"title": text, "since": None, "command": text, "detail": text}
    row = {"id": "1", "state": "dead", "handler": "t.pay", "queue": "q", "error": text, "key": text}
    node.answers["GET /v1/attention"] = 200, {"needs": [need]}
    node.answers["GET /v1/tasks"] = 200, {"tasks": [row], "unreachable": []}
    if command == "logs":
        printer(False, names_nodes=False)({"task": "1", "handler": text, "message": text, "exception": text})
    else:
        assert run(command.split()) == 0
    printed = "".join(capsys.readouterr())
    assert ("2J" in printed, set(printed) & set("\x1b\x9b\r")) == (True, set())


def test_a_timeout_may_have_a_unit(node, monkeypatch):
    waiting = mock.Mock(return_value=(True, Counter()))
    monkeypatch.setattr("oncekeeper.cli.status.wait_idle", waiting)
    assert run(["wait", "--idle", "--timeout", "1m"]) == 0
    assert waiting.call_args.args[1] == 60


def test_a_suggested_command_quotes_its_path(tmp_path, capsys):
    file = tmp_path / "my keys"
    assert run(["keys", "new", str(file)]) == 0
    assert shlex.split(capsys.readouterr().out.partition("Encrypt with it: ")[2])[-1] == f"file:{file}"
