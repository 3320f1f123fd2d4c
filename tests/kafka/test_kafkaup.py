"""Brokers for trying out: what they hold survives, three of them survive a loss, and what is wrong is said."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.chaos.local_kafka.broker import Kafka
from oncekeeper.chaos.local_kafka.fetch import (
    NEEDED,
    VARIABLES,
    VERSION,
    NoKafka,
    cache_path,
    find_jars,
    find_java,
)
from oncekeeper.chaos.local_kafka.layout import FILE, KafkaError
from oncekeeper.node.cluster.free_ports import free_ports
from oncekeeper.node.cluster.spawning import child_environment
from tests.support.cli_shop import command, oncekeeper
from tests.support.ctrl_c import listen_to_ctrl_c
from tests.support.kafka_broker import create_topic, produce, started, stored
from tests.support.programs import ROOT, run_program


@pytest.fixture
def folder(tmp_path):
    yield tmp_path
    for file in tmp_path.glob(f"*/{FILE}"):
        with contextlib.suppress(KafkaError):  # a test wrote nonsense into it
            Kafka.open(file.parent).kill()


def values(bootstrap, topic):
    return [message.value() for message in stored(bootstrap, topic)]


# --- what a user does -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.nightly
def test_what_was_produced_is_there_after_down_and_up_on_another_port_too(folder):
    up = oncekeeper(folder, "kafka", "up", "--detach", "--port", "0")
    assert up["dir"] == str(folder / "oncekeeper-kafka")
    assert up["url"] == f"kafka://{up['bootstrap']}"
    assert [each["answers"] for each in up["brokers"]] == [True]
    create_topic(up["bootstrap"], "kept", partitions=2)
    produce(up["bootstrap"], "kept", [b"a", b"b", b"c"], partition=0)
    refused = oncekeeper(folder, "kafka", "up", "--detach", expect=1)["error"]
    assert f"up already (broker 1 is process {up['brokers'][0]['pid']})" in refused
    down = oncekeeper(folder, "kafka", "down")
    assert down == {"dir": up["dir"], "stopped": [1], "killed": []}
    assert oncekeeper(folder, "kafka", "down")["stopped"] == []
    status = oncekeeper(folder, "kafka", "status", expect=3)
    assert [(each["pid"], each["answers"]) for each in status["brokers"]] == [(None, False)]
    again = oncekeeper(folder, "kafka", "up", "--detach")
    assert again["bootstrap"] == up["bootstrap"]
    assert oncekeeper(folder, "kafka", "status")["brokers"][0]["pid"] == again["brokers"][0]["pid"]
    assert values(again["bootstrap"], "kept") == [b"a", b"b", b"c"]
    oncekeeper(folder, "kafka", "down")
    (port,) = free_ports(1)
    moved = oncekeeper(folder, "kafka", "up", "--detach", "--port", str(port))
    assert moved["bootstrap"] == f"127.0.0.1:{port}"
    assert values(moved["bootstrap"], "kept") == [b"a", b"b", b"c"]


@pytest.mark.nightly
def test_up_starts_the_broker_that_was_killed_and_leaves_the_others(folder):
    before = oncekeeper(folder, "kafka", "up", "--detach", "--port", "0", "--brokers", "3")
    Kafka.open(Path(before["dir"])).brokers[2].kill()
    after = oncekeeper(folder, "kafka", "up", "--detach", "--brokers", "3")
    pairs = zip(before["brokers"], after["brokers"], strict=True)
    assert [(old["pid"] == new["pid"], new["answers"]) for old, new in pairs] == [
        (True, True),
        (False, True),
        (True, True),
    ]


@pytest.mark.nightly
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.nightly)])
def test_in_the_foreground_a_signal_stops_the_broker(folder, number):
    with in_foreground(folder) as (process, up):
        kafka = Kafka.open(Path(up["dir"]))
        assert kafka.brokers[1].pid == up["brokers"][0]["pid"]
        process.send_signal(number)
        assert process.wait(60) == 0
        assert kafka.running == []


@pytest.mark.nightly
def test_in_the_foreground_a_broker_dies_with_the_command_however_that_ends(folder):
    with in_foreground(folder) as (process, up):
        process.kill()
        process.wait(60)
        eventually("the broker is gone", lambda: Kafka.open(Path(up["dir"])).running == [])


@pytest.mark.nightly
def test_in_the_foreground_the_end_of_the_broker_is_the_end_of_the_command(folder):
    with in_foreground(folder) as (process, up):
        Kafka.open(Path(up["dir"])).brokers[1].kill()
        assert process.wait(60) == 1
        assert "broker 1 ended with -9" in json.loads(process.stdout.read())["error"]


@pytest.mark.nightly
def test_down_ends_a_command_in_the_foreground_in_peace(folder):
    with in_foreground(folder) as (process, _):
        assert oncekeeper(folder, "kafka", "down")["stopped"] == [1]
        assert process.wait(60) == 0


class in_foreground:
    def __init__(self, folder):
        self.process = subprocess.Popen(
            command("kafka", "up", "--port", "0", "--json"),
            cwd=folder,
            env=child_environment(),
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=listen_to_ctrl_c,
        )

    def __enter__(self):
        line = self.process.stdout.readline()
        assert line, "it ended before it was up"
        return self.process, json.loads(line)

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()


@pytest.mark.nightly
def test_of_two_who_start_the_same_brokers_one_does(folder):
    Kafka.create(folder / "kafka")
    both = [
        subprocess.Popen(
            command("kafka", "up", "--dir", "kafka", "--detach", "--json"),
            cwd=folder, env=child_environment(), stdout=subprocess.PIPE, text=True,
        )
        for _ in range(2)
    ]  # fmt: skip
    told = [json.loads(each.communicate(timeout=120)[0]) for each in both]
    assert sorted(each.returncode for each in both) == [0, 1]
    (refused,) = (each["error"] for each in told if "error" in each)
    assert "running already" in refused or "up already" in refused
    assert [
        each["answers"] for each in oncekeeper(folder, "kafka", "status", "--dir", "kafka")["brokers"]
    ] == [True]


@pytest.mark.nightly
def test_a_broker_dies_with_the_process_that_started_it_though_not_with_the_thread(tmp_path):
    source = """
import sys, threading
from pathlib import Path
from tests.support.kafka_broker import started
found = []
starting = threading.Thread(target=lambda: found.append(started(Path(sys.argv[1]))))
starting.start()
starting.join()
found[0].brokers[1].wait_ready({1})
print(found[0].dir, flush=True)
sys.stdin.read()
"""
    environment = child_environment()
    process = subprocess.Popen(
        [sys.executable, "-c", source, str(tmp_path)],
        cwd=ROOT, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        kafka = Kafka.open(Path(process.stdout.readline().strip()))
        eventually("the broker answers", lambda: kafka.brokers[1].alive() == {1})
    finally:
        process.kill()
        process.communicate()
    eventually("the broker is gone", lambda: kafka.running == [])


# --- what is wrong is said ------------------------------------------------------------------------


def test_a_taken_port_is_named(folder):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        error = oncekeeper(folder, "kafka", "up", "--detach", "--port", str(port), expect=1)["error"]
    assert f"port {port} (listener PLAIN of broker 1) is taken by another process" in error
    assert "--port" in error


def test_a_directory_that_is_none_of_ours_is_left_alone(folder):
    (folder / "oncekeeper-kafka").mkdir()
    (folder / "oncekeeper-kafka" / "letters").write_text("mine")
    error = oncekeeper(folder, "kafka", "up", "--detach", expect=1)["error"]
    assert "is not empty and holds no kafka.json" in error
    assert [each.name for each in (folder / "oncekeeper-kafka").iterdir()] == ["letters"]
    for asked in ("down", "status"):
        assert "holds no Kafka brokers" in oncekeeper(folder, "kafka", asked, expect=1)["error"]
    (folder / "oncekeeper-kafka" / "kafka.json").write_text("{}")
    assert "kafka.json: cannot be read" in oncekeeper(folder, "kafka", "up", expect=1)["error"]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--brokers", "2"], "brokers=2 must be 1 or 3"),
        (["--port", "70000"], "port=70000 must be"),
        (["--port", "many"], "port"),
    ],
)
def test_bad_usage_is_told_before_anything_is_made(folder, options, said):
    assert said in oncekeeper(folder, "kafka", "up", *options, expect=2)["error"]
    assert list(folder.iterdir()) == []


def test_the_number_of_brokers_stays(folder):
    Kafka.create(folder / "oncekeeper-kafka")
    error = oncekeeper(folder, "kafka", "up", "--brokers", "3", expect=2)["error"]
    assert "was made with 1; name another directory" in error


@pytest.mark.nightly
def test_a_broker_that_cannot_start_says_why(tmp_path):
    with pytest.raises(KafkaError, match=r"num\.network\.threads"):
        started(tmp_path / "bad", settings={"num.network.threads": "none"})


def test_without_java_that_is_said(monkeypatch, tmp_path):
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    with pytest.raises(NoKafka, match=r"no Java in JAVA_HOME=.* install Java 17"):
        find_java()
    old = tmp_path / "bin" / "java"
    old.parent.mkdir()
    old.write_text("#!/bin/sh\necho 'openjdk version \"1.8.0_392\"' >&2\n")
    old.chmod(0o755)
    with pytest.raises(NoKafka, match="is Java 8, and Kafka needs 17"):
        find_java()


def test_a_kafka_of_ones_own_is_taken_and_an_old_one_is_not(monkeypatch, tmp_path):
    monkeypatch.delenv("ONCEKEEPER_KAFKA", raising=False)
    monkeypatch.setenv("KAFKA_HOME", str(tmp_path))
    with pytest.raises(NoKafka, match=r"KAFKA_HOME=.* holds no Kafka"):
        find_jars()
    (tmp_path / "libs").mkdir()
    (tmp_path / "libs" / "kafka_2.13-3.9.1.jar").touch()
    with pytest.raises(NoKafka, match=r"is Kafka 3\.9, and this needs 4\.0 or newer"):
        find_jars()
    (tmp_path / "libs" / "kafka_2.13-3.9.1.jar").rename(tmp_path / "libs" / "kafka_2.13-4.1.0-rc1.jar")
    assert find_jars() == tmp_path / "libs"


def get_kafka(**environment):
    given = {key: value for key, value in os.environ.items() if key not in VARIABLES}
    return run_program([ROOT / "tools" / "get-kafka"], env=given | environment, expect=None)


def test_the_tool_says_what_is_missing(tmp_path):
    programs = tmp_path / "programs"
    programs.mkdir()
    (programs / "dirname").symlink_to("/usr/bin/dirname")
    empty = {"PATH": str(programs), "PYTHON": sys.executable, "XDG_CACHE_HOME": str(tmp_path)}
    ran = get_kafka(**empty, JAVA_HOME="")
    assert (ran.returncode, ran.stdout) == (2, "")
    assert "there is no Java on PATH" in ran.stderr
    ran = get_kafka(**empty, JAVA_HOME=str(Path(find_java()).parent.parent))
    assert (ran.returncode, ran.stdout) == (2, "")
    assert "no Maven (mvn) on PATH" in ran.stderr
    assert not cache_path().is_relative_to(tmp_path)


def test_what_maven_could_not_get_leaves_nothing_behind(tmp_path):
    maven = tmp_path / "programs" / "mvn"
    maven.parent.mkdir()
    maven.write_text("#!/bin/sh\necho '[ERROR] the registry is on fire'\nexit 1\n")
    maven.chmod(0o755)
    cache = tmp_path / "cache"
    ran = get_kafka(PATH=f"{maven.parent}:{os.environ['PATH']}", XDG_CACHE_HOME=str(cache))
    assert (ran.returncode, ran.stdout) == (2, "")
    assert "the registry is on fire" in ran.stderr
    assert list((cache / "oncekeeper").iterdir()) == []
    maven.write_text("#!/bin/sh\nexit 0\n")
    ran = get_kafka(PATH=f"{maven.parent}:{os.environ['PATH']}", XDG_CACHE_HOME=str(cache))
    assert "the registry is incomplete" in ran.stderr
    assert list((cache / "oncekeeper").iterdir()) == []


def test_two_who_get_kafka_at_the_same_time_do_not_disturb_each_other(tmp_path):
    maven = tmp_path / "programs" / "mvn"
    maven.parent.mkdir()
    maven.write_text(
        "#!/bin/sh\n"
        "for each; do case $each in -DoutputDirectory=*) mkdir -p ${each#*=}; cd ${each#*=};; esac; done\n"
        f"touch {' '.join(NEEDED).format(version=VERSION)}\n"
        f"touch {tmp_path}/met.$$\n"  # both are here before either goes on
        f'until [ "$(ls {tmp_path} | grep -c met)" = 2 ]; do sleep 0.05; done\n'
    )
    maven.chmod(0o755)
    given = {key: value for key, value in os.environ.items() if key not in VARIABLES}
    given |= {"PATH": f"{maven.parent}:{os.environ['PATH']}", "XDG_CACHE_HOME": str(tmp_path / "cache")}
    both = [
        subprocess.Popen([ROOT / "tools" / "get-kafka"], env=given, stdout=subprocess.PIPE, text=True)
        for _ in range(2)
    ]
    told = [each.communicate(timeout=60)[0].strip() for each in both]
    assert told == [str(tmp_path / "cache" / "oncekeeper" / cache_path().name / "lib")] * 2
    assert len(list((tmp_path / "cache" / "oncekeeper").iterdir())) == 1
