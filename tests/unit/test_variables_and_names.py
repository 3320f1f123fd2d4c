"""Variables, names of clusters and lists, as people write them, mean what clean ones mean in every program and
command. An error names the cause, and shows no secret."""

from __future__ import annotations

import io
import json
from pathlib import Path

import pytest

from oncekeeper.celery.clients import client_of
from oncekeeper.cli.api import directory_of
from oncekeeper.cli.options import task_ids_in
from oncekeeper.cli.output import BadUsage
from oncekeeper.cli.program import run
from oncekeeper.connection.cluster_names import place_of
from oncekeeper.connection.discovery import find_cluster
from oncekeeper.encryption.key_source import Source
from oncekeeper.errors import LogUnusable, NoCluster
from oncekeeper.log.kafka.settings import load
from oncekeeper.node.cluster.config import ConfigError, load_config
from oncekeeper.node.cluster.directory import create
from oncekeeper.node.cluster.free_ports import port_range

SECRET = "5ec2e7" * 8
PASSED_ON = {
    "CRLF": lambda name, value: (name, value + "\r"),
    "a secret of Kubernetes": lambda name, value: (name, value + "\n"),
    "a byte order mark": lambda name, value: ("\ufeff" + name, value + "\r"),
    "a space at the end": lambda name, value: (name, value + " "),
    "quotes": lambda name, value: (name, f'"{value}"\r'),
    "a comment": lambda name, value: (name, f'"{value}"  # since May'),
    "single quotes": lambda name, value: (name, f"'{value}'"),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    home = tmp_path_factory.mktemp("names")
    return create(home / "d", nodes=1, app="shop:app", app_dir=home)


@pytest.mark.parametrize("passed_on", PASSED_ON.values(), ids=PASSED_ON)
def test_all_readers_of_a_variable_get_its_clean_value(cluster, monkeypatch, passed_on):
    clean = {
        "ONCEKEEPER_CLUSTER": str(cluster.dir),
        "ONCEKEEPER_TOKEN": SECRET,
        "ONCEKEEPER_CA": "ca.pem",
        "ONCEKEEPER_DATA_DIR": "n1",
        "ONCEKEEPER_APP": "other:app",
        "ONCEKEEPER_IO_THREADS": "7",
        "ONCEKEEPER_PORTS": "12000-12999",
        "ONCEKEEPER_KAFKA_SASL_USERNAME": "ann",
        "KEYS": "07" * 32,
    }

    def all_read(variables):
        with monkeypatch.context() as patch:
            for name in clean:
                patch.delenv(name, raising=False)
            for name, value in variables:
                patch.setenv(name, value)
            return (
                (find_cluster(), find_cluster("https://a:1"), directory_of(None), port_range()),
                (load_config(cluster.config_path("n1")), repr(load()), Source("env", "KEYS").read()),
            )

    assert all_read(passed_on(*each) for each in clean.items()) == all_read(clean.items())


def test_a_password_loses_its_line_end_and_nothing_else():
    found = load(environ={"ONCEKEEPER_KAFKA_SASL_PASSWORD": ' "a b" \r\n'})
    assert found.get("sasl.password") == ' "a b" '


@pytest.mark.parametrize("between", ["\r", "\n", "\r\nexport ", " ", " #"], ids=ascii)
@pytest.mark.parametrize(
    "first", ["CLUSTER=https://a:1", "CLUSTER=data", "CLUSTER=oncekeeper://a:1", "CA=ca.pem", "TOKEN=t"]
)
def test_a_variable_that_swallowed_the_token_is_refused_without_it(first, between):
    name, _, value = first.partition("=")
    environ = {"ONCEKEEPER_CLUSTER": "https://a:1", "ONCEKEEPER_TOKEN": "t"}
    environ[f"ONCEKEEPER_{name}"] = f"{value}{between}ONCEKEEPER_TOKEN={SECRET}\r"
    with pytest.raises(NoCluster, match="with CR alone" if between == "\r" else None) as refused:
        find_cluster(None, environ)
    assert SECRET[:6] not in str(refused.value)


def test_nodes_and_kafka_refuse_a_file_with_cr_alone_without_its_secrets(cluster):
    rest = f"\rONCEKEEPER_KAFKA_SASL_PASSWORD={SECRET}\r"
    with pytest.raises(ConfigError, match=r"^ONCEKEEPER_APP has several lines[^=]*$"):
        load_config(cluster.config_path("n1"), env={"ONCEKEEPER_APP": "a:b" + rest})
    with pytest.raises(LogUnusable, match=r"^ONCEKEEPER_KAFKA_ACKS has several lines[^=]*$"):
        load(environ={"ONCEKEEPER_KAFKA_ACKS": "1" + rest})


def test_a_certificate_may_have_several_lines():
    environ = {"ONCEKEEPER_TOKEN": "t", "ONCEKEEPER_CA": "base64:QUJD\nQQ==\n"}
    assert find_cluster("https://a:1", environ).ca == "base64:QUJD\nQQ=="


@pytest.mark.parametrize("name", ["LOG", "HISTORY", "ENCRYPTION_KEYS"])
@pytest.mark.parametrize("value", [SECRET, f"postgres//ann:{SECRET}@db/x"])
def test_a_secret_in_a_wrong_setting_is_not_shown(cluster, name, value):
    with pytest.raises(ConfigError) as refused:
        load_config(cluster.config_path("n1"), env={f"ONCEKEEPER_{name}": value})
    assert SECRET[:6] not in str(refused.value)


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("oncekeeper://", None),
        ("oncekeeper:///var/my%20data", Path("/var/my data")),
        ("oncekeeper://./data", Path("data").absolute()),
        ("data\r", Path("data").absolute()),
        ("oncekeeper://a:1,b.example:2/", ("https://a:1", "https://b.example:2")),
        ("oncekeeper://a:1/0", ("https://a:1",)),
        ("oncekeeper://[::1]:1//", ("https://[::1]:1",)),
        (" HTTPS://a:1; https://b:2/v1 https://c,\r", ("https://a:1", "https://b:2", "https://c")),
    ],
)
def test_a_name_means_one_place(name, place):
    assert place_of(name, {}) == place


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("oncekeeper://a:1/2", "no numbered databases"),
        ("oncekeeper://redis/0", "needs the port of the nodes, as in oncekeeper://redis:8001"),
        (f"oncekeeper://a:1?token={SECRET}", "must be HOST:PORT"),
        (f"oncekeeper://:{SECRET}@a:1/0", "no user and no password"),
        (f"https://ann:{SECRET},x/y@a:1", "no user and no password"),
        (f"https://a:1/?token={SECRET}", r"\(https://a:1…\) must be"),
        (f"https://a:1,{SECRET}", "address 2 must be"),
        (f"redis://:{SECRET}@a:1/0", "begins with redis://"),
        ("a:1/0", "must begin with https://"),
        ("data\u200b", "invisible character"),
    ],
    ids=lambda each: each[:24],
)
def test_a_wrong_name_is_taken_for_a_folder_nowhere(name, cause):
    for read, refusal in ((find_cluster, NoCluster), (client_of, NoCluster), (directory_of, BadUsage)):
        with pytest.raises(refusal, match=cause) as refused:
            read(name)
        assert SECRET[:6] not in str(refused.value)


@pytest.mark.parametrize(
    "words", [["17\r", "18\r"], ["17,18"], ["17,", "18", "017"], ["\ufeff17\r\n18"], ["-"]]
)
def test_ids_may_be_pasted_or_piped(monkeypatch, words):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO("17\r\n\r\n18\r\n".encode("utf-16"))))
    assert task_ids_in(words) == ["17", "18"]


def test_settings_take_the_forms_that_toml_has_for_them(cluster):
    file = cluster.config_path("n1").with_name("other.toml")
    clean = cluster.config_path("n1").read_text()
    file.write_text(clean + 'kafka_acks = 1\nqueues = ["mail", "video"]\n')
    config = load_config(file, env={})
    assert (config.kafka_acks, config.served_queues) == ("1", {"mail", "video"})
    assert load_config(file, env={"ONCEKEEPER_QUEUES": "mail video"}).served_queues == {"mail", "video"}
    file.write_text(clean + "IO_THREADS = 64\n")
    with pytest.raises(ConfigError, match="the nearest is io_threads"):
        load_config(file, env={})


def test_the_memory_of_a_worker_is_a_size(cluster, monkeypatch, tmp_path, capsys):
    commands = []
    monkeypatch.setattr("os.execve", lambda program, command, environ: commands.append(command))
    monkeypatch.setenv("ONCEKEEPER_CLUSTER", str(cluster.dir))
    worker = ["worker", "shop:app", "--app-dir", str(tmp_path), "--memory-bytes"]
    assert (run([*worker, "2GiB"]), run([*worker, "512"])) == (0, 2)
    assert [json.loads(command[-1])["memory_bytes"] for command in commands] == [2 << 30]
    assert "512 is in bytes" in capsys.readouterr().err


@pytest.mark.parametrize(
    "name",
    [
        "postgres:/shop:{}@db/shop",
        "postgres//shop:{}@db/shop",
        "postgres:shop:{}",
        "shop:{}@db:5432/shop",
        "//shop:{}@db/shop",
        "host=db password = {}",
        "Server=db;Pwd={}",
        "db/shop?password={}",
        "jdbc:postgresql://db/shop?password={}",
        "jdbc:oracle:thin:shop/{}@db",
        "mysql://shop:{}@db/shop",
        "DATABASE_URL=postgres://shop:{}@db/shop",
        "psql 'postgres://shop:{}@db/shop'",
        "oncekeeper://postgres://shop:{}@db/shop",
    ],
)
def test_a_mistyped_url_is_refused_without_its_password(name, monkeypatch, capsys):
    with pytest.raises(NoCluster, match="postgres://") as refusal:
        place_of(name.format(SECRET))
    monkeypatch.setenv("ONCEKEEPER_CLUSTER", name.format(SECRET))
    assert all(run(command) for command in (["status"], ["logs"], ["database", "migrate"]))
    assert SECRET not in f"{refusal.value}{capsys.readouterr()}"


@pytest.mark.parametrize("name", ["./a:b@c", "/srv/10:30/ann@shop", "ann@shop", "postgres/data"])
def test_a_directory_may_have_the_signs_of_a_url(name):
    assert place_of(name) == Path(name).absolute()
