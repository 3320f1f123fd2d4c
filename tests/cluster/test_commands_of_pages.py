"""The commands of the first steps, the guides and the reference, word for word, on a host of its own.

Only ids and process ids are replaced, by those that the commands before have printed. The simulator plays fewer
seeds.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from oncekeeper.chaos.harness.waiting import eventually
from oncekeeper.connection.discovery import find_cluster, role_token
from oncekeeper.node.cluster.certs import hosts_of
from oncekeeper.node.cluster.files import CertFiles
from tests.support.docs import DOCS, examples
from tests.support.hosts import Hosts
from tests.support.pods import SERVICES, variables_in
from tests.support.procedures import commands_of
from tests.support.terminal import ON_HOSTS, Terminal

pytestmark = ON_HOSTS

ROOT = DOCS.parent
UP = "oncekeeper cluster up --app letters:app --nodes 1 --detach"
SHOP = """
from oncekeeper import App

app = App("shop")
app.queue("partner", rate="10/m", concurrency=4)


@app.task
def charge(order: int) -> None: ...


@app.task
def send_receipt(order_id: int) -> None: ...


@app.task
def cleanup(days: int) -> None: ...
"""


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    with Hosts(tmp_path) as hosts:
        made = Terminal(hosts)
        (made.folder / ".venv").symlink_to(sys.prefix)
        yield made


SIGN_UP = """
from oncekeeper import App, workflows

app = App("shop")


@app.workflow
def sign_up(order_id: int) -> None:
    workflows.sleep("3d")
"""


def follow(terminal: Terminal, example: str, expect: int = 0, **instead: str) -> list[str]:
    """Runs the commands of an example, with other words for some of theirs. Returns what each said."""
    lines = [
        re.sub(r"\w+", lambda word: instead.get(word[0], word[0]), line) for line in commands_of(example)
    ]
    return [terminal.run(line, expect) for line in lines]


def output(example: str) -> str:
    """Returns what the example shows its commands to print."""
    return "".join(line for line in example.splitlines(keepends=True) if not line.startswith("$ "))


def read_until(process: subprocess.Popen[str], text: str) -> str:
    assert process.stdout is not None
    said = ""
    for line in process.stdout:
        said += line
        if text in line:
            return said
    raise AssertionError(f"it has ended without {text!r}: {said}")


# --- the first steps --------------------------------------------------------------------------------------------

(BEGIN, NODES, SUBMIT, REFUSED, POST, BOB, KILL, WHY, ONCE, DORA, RULE, BUG, LATER, DOWN) = examples(
    "start/tutorial.md", "console"
)


def pid_of_its_node(terminal: Terminal, key: str) -> str:
    """Waits until a worker has the task that takes half a minute."""
    eventually(
        "the task has started",
        lambda: "has handed it to a worker" in terminal.run(f"oncekeeper why -v {key}"),
    )
    (node,) = re.findall(r"Node (\w+) has handed", terminal.run(f"oncekeeper why -v {key}"))
    return next(str(each["pid"]) for each in terminal.ask("nodes")["nodes"] if each["node"] == node)


def test_the_tutorial_sends_each_letter_once_although_a_node_is_killed(terminal: Terminal) -> None:
    follow(terminal, BEGIN)
    assert "3 nodes run letters:app" in follow(terminal, NODES)[0]
    assert sorted("".join(follow(terminal, SUBMIT)).split()) == sorted(output(SUBMIT).split())
    assert follow(terminal, REFUSED, expect=1) == [output(REFUSED)]
    _, post = examples("start/tutorial.md", "python")
    (terminal.folder / "post.py").write_text(post)
    assert follow(terminal, POST) == [output(POST)]
    key = follow(terminal, BOB)[0].strip()
    follow(terminal, KILL, **{"12449": pid_of_its_node(terminal, key)})
    eventually("the task runs again", lambda: "attempt 2" in follow(terminal, WHY)[0], pause_s=2)
    assert "The handler's check settled the doubt" in follow(terminal, WHY)[0]
    idle, count = follow(terminal, ONCE)
    assert (idle.partition(": ")[2], count) == ("1,003 executed\n", "1\n")


def test_the_tutorial_resolves_a_doubt_and_lets_tasks_run_later(terminal: Terminal) -> None:
    follow(terminal, NODES)
    submit, why, kill = commands_of(DORA)
    pid = pid_of_its_node(terminal, terminal.run(submit).strip())
    assert "(letters.ring_doorbell) is running on node " in terminal.run(why)
    terminal.run(kill.replace("12453", pid))
    eventually("the task waits for a person", lambda: terminal.ask("status")["held"] == 1, pause_s=2)
    assert follow(terminal, RULE)[1] == output(RULE).splitlines(keepends=True)[-1]
    submit, attention, resolve = commands_of(BUG)
    terminal.run(submit)
    told = re.search(r"500 tasks are in doubt.*?send_parcel\n", output(BUG), re.S)[0]
    since = re.compile(r" \(for .*\)")
    eventually("one line has all", lambda: since.sub("", told) in since.sub("", terminal.run(attention)))
    assert terminal.run(resolve).endswith(output(BUG).splitlines(keepends=True)[-1])
    delay, listing, reschedule, tail, *scheduling = commands_of(LATER)
    task = terminal.run(delay).strip()
    eventually("the task is listed as delayed", lambda: f"\n{task} " in terminal.run(listing))
    terminal.run(reschedule.replace("1504", task))
    eventually("gina has her letter", lambda: terminal.run(tail) == "gina\n")
    for line in scheduling:
        terminal.run(line)
    terminal.wait_idle()
    assert follow(terminal, DOWN) == [output(DOWN)]
    assert terminal.sent() == Counter(["gina", "mum"])


def test_the_task_of_the_readme_survives_its_crash(terminal: Terminal) -> None:
    (terminal.folder / "payments.py").write_text(*examples(ROOT / "README.md", "python"))
    lines = [line for example in examples(ROOT / "README.md", "console") for line in commands_of(example)]
    targets = {line.split()[1] for line in lines if line.startswith("make ")}
    assert targets <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.M))
    _, _, why, _ = (terminal.run(line) for line in lines if not line.startswith("make "))
    assert re.sub(r"\d+ s ago", "just now", why) == output(examples(ROOT / "README.md", "console")[1])
    assert (terminal.folder / "paid-7").exists()
    read_until(terminal.start("oncekeeper dev payments:app"), "payments:app is ready")


def test_the_shop_with_fastapi_charges_an_order(terminal: Terminal) -> None:
    shutil.copytree(ROOT / "examples/shop", terminal.folder / "examples/shop")
    starting, ordering = examples("start/fastapi.md", "console")
    programs = terminal.start("\n".join(commands_of(starting)))
    said = read_until(programs, "shop.app:app is ready")
    while said.count("Uvicorn running") < 2:
        said += read_until(programs, "Uvicorn running")
    terminal.profile += 'curl() { command curl --silent "$@"; echo; }\n'
    order, look = commands_of(ordering)
    placed, paid = output(ordering).splitlines(keepends=True)
    assert terminal.run(order) == placed
    eventually("the order is paid", lambda: terminal.run(look) == paid)
    read_until(programs, "To: ann@example.org")


# --- the guides -------------------------------------------------------------------------------------------------


def test_the_commands_of_the_guides_change_tasks_queues_and_schedules(terminal: Terminal) -> None:
    (terminal.folder / "letters.py").write_text(SHOP)
    terminal.run(UP)

    (delays,) = examples("guides/delays.md", "console")
    submit, listing, *changes = commands_of(delays)
    task = terminal.run(submit).strip()
    eventually("the task is listed as delayed", lambda: "shop.charge" in terminal.run(listing))

    (together,) = examples("guides/together.md", "console")
    submit, tree, blocked, why = commands_of(together)
    dependent = terminal.run(submit.replace("--after 17", f"--after {task}")).strip()
    assert "shop.charge" in terminal.run(tree.replace("ID", dependent))
    assert "shop.send_receipt" not in terminal.run(blocked)
    assert f"task {task}" in terminal.run(why.replace("ID", dependent))
    for line in changes:
        terminal.run(line.replace("ID", task))
    eventually("both tasks are cancelled", lambda: terminal.ask("status")["tasks"]["cancelled"] == 2)

    (flow,) = examples("guides/flow.md", "console")
    changed, declared = follow(terminal, flow)
    assert ("20/m" in changed, "10/m" in declared) == (True, True)

    (schedules,) = examples("guides/schedules.md", "console")
    follow(terminal, schedules)
    terminal.wait_idle()
    assert (terminal.ask("status")["tasks"]["executed"], terminal.ask("schedule list")["schedules"]) == (
        1,
        [],
    )


# --- the operator's pages ---------------------------------------------------------------------------------------


def test_the_console_prints_links_and_access_keys_work(terminal: Terminal) -> None:
    terminal.run(UP)
    local, access, remote = examples("operate/console.md", "console")
    console = terminal.start(*commands_of(local))
    assert "http://127.0.0.1:8300/#/login/" in read_until(console, output(local).splitlines()[1])
    console.send_signal(signal.SIGINT)
    console.wait(60)

    serve, link = commands_of(remote)
    assert "/login/" not in read_until(terminal.start(serve.replace("10.0.0.5", "10.0.0.1")), "to sign in")
    assert terminal.run(link).startswith("https://ops.example.com/tasks/#/login/")

    (key,) = re.findall(r"^ann\.\S+", follow(terminal, access)[0], re.M)
    variables = examples("operate/security.md", "console")[0]
    exported = re.findall(r"^(?:export )?(ONCEKEEPER_\w+=.*)", follow(terminal, variables)[0], re.M)
    terminal.profile += f"export {' '.join(exported)}\n"
    terminal.send(1)
    terminal.run("oncekeeper status", expect=1)  # this token may only submit
    terminal.profile += f"export ONCEKEEPER_TOKEN={key}\n"
    terminal.each_letter_was_sent_once()


def test_monitoring_shows_what_needs_a_person_and_what_to_scrape(terminal: Terminal) -> None:
    attention, metrics = examples("operate/monitoring.md", "console")
    code = "from oncekeeper import App\napp = App('letters', strict=True)\n"
    (terminal.folder / "letters.py").write_text(f"{code}@app.task\ndef ring_doorbell(): {{}}['bell']")
    terminal.run(UP)
    terminal.run("oncekeeper submit letters.ring_doorbell --body {} --count 3")
    eventually("the tasks wait for a person", lambda: terminal.ask("status")["held"] == 3)
    since = r" \(for .*\)| v1:\w+"
    assert re.sub(since, "", output(attention)) in re.sub(since, "", follow(terminal, attention)[0])
    follow(terminal, metrics)
    (job,) = yaml.safe_load((terminal.folder / "oncekeeper.yml").read_text())["scrape_configs"]
    assert job["job_name"] == "oncekeeper"

    first, second, _ = (row["id"] for row in terminal.ask("in-doubt list")["suspects"])
    said = follow(terminal, *examples("operate/runbook.md", "console"), **{"17": first, "18": second})
    assert said[2:] == ["resolved 1 task: executed\n", "resolved 1 task: not executed\n"]


def test_certificates_and_the_files_for_kubernetes_are_made(terminal: Terminal) -> None:
    shown = follow(terminal, examples("operate/security.md", "console")[1])[1]
    assert set(re.findall(r"10\.0\.0\.\d", shown)) == {"10.0.0.1", "10.0.0.2", "10.0.0.3"}

    shutil.copytree(ROOT / "deploy", terminal.folder / "deploy")
    files, _, secret = examples("operate/services.md", "console")[-3:]
    terminal.profile += 'kubectl() { echo "$@"; }\n'
    said = terminal.run("\n".join(commands_of(files + secret)))
    (authority,) = re.findall(r"--from-file=(\S+) --from-literal=token=\S+", said)
    assert (terminal.folder / "deploy/kubernetes" / authority).exists()


def test_a_remote_worker_runs_the_tasks_of_nodes_without_an_application(terminal: Terminal) -> None:
    *before, worker = commands_of(examples("operate/remote-workers.md", "console")[0])
    terminal.run("\n".join(before))
    terminal.start(worker)
    eventually("the nodes know its handlers", lambda: terminal.ask("handlers")["handlers"])
    terminal.each_letter_was_sent_once()


def test_the_files_of_remote_workers_are_made_for_kubernetes_and_compose(terminal: Terminal) -> None:
    _, new, existing, compose = map(commands_of, examples("operate/remote-workers.md", "console"))
    shutil.copytree(ROOT / "deploy", terminal.folder / "deploy")
    files = terminal.folder / "deploy/kubernetes/cluster"

    def is_prepared() -> bool:
        names = hosts_of(CertFiles(files), "oncekeeper-2")
        made = [variables_in(files / f"{role}.env")["ONCEKEEPER_TOKEN"] for role in ("worker", "metrics")]
        right = [role_token(find_cluster(files).token, role) for role in ("worker", "metrics")]
        return set(SERVICES) <= set(names) and made == right

    terminal.run("\n".join(new))
    assert is_prepared()
    shutil.rmtree(files)
    terminal.run("\n".join(commands_of(examples("operate/services.md", "console")[-3]) + existing))
    assert is_prepared()

    terminal.profile += f'docker() {{ [ "$2" != exec ] || ONCEKEEPER_CLUSTER={files} "${{@:5}}"; }}\n'
    terminal.run("\n".join(compose))
    service = yaml.safe_load((ROOT / "deploy/docker/compose.yaml").read_text())["services"]["worker"]
    written = terminal.folder / "deploy/docker" / service["env_file"][0]["path"]
    assert variables_in(written) == variables_in(files / "worker.env")


def test_each_key_goes_to_one_of_several_clusters(terminal: Terminal) -> None:
    (terminal.folder / "letters.py").write_text(SHOP.replace("order: int", "order: str"))
    (program,) = examples("operate/sizing.md", "python")
    program = program.replace("/srv/", "") + "for order in 2 * 'abcdefgh':\n    charge(order)\n"
    (terminal.folder / "program.py").write_text(program)
    for number in (0, 1):
        terminal.run(f"{UP} --dir tasks-{number}")
    terminal.run("python program.py")
    counts = [terminal.ask(f"wait --idle --cluster tasks-{number}")["tasks"]["executed"] for number in (0, 1)]
    assert (sum(counts), all(counts)) == (8, True)


# --- the reference and the internals ----------------------------------------------------------------------------


def test_a_script_submits_with_json_and_over_http(terminal: Terminal) -> None:
    (script,) = examples("reference/cli.md", "console")
    (terminal.folder / "letters.jsonl").write_text('{"handler": "letters.send", "body": {"to": "ann"}}')
    assert json.loads(follow(terminal, script)[2])["tasks"]["executed"] == 1

    one, many, wrong = examples("reference/task-message.md", "console")
    *variables, request = commands_of(one)
    terminal.profile += "\n".join([*variables, ""])
    answers = [json.loads(terminal.run(line)) for line in (request, *commands_of(many))]
    assert [(len(each["ids"]), each["duplicates"]) for each in answers] == [(1, 0), (2, 0)]
    assert follow(terminal, wrong)[0].strip() == output(wrong).strip()
    terminal.wait_idle()
    assert terminal.sent() == Counter(["ann", "eve", "fay", "gus"])


def test_the_simulator_runs_its_seeds(terminal: Terminal) -> None:
    (example,) = examples("internals/simulation.md", "console")
    assert [" 0 failed" in said for said in follow(terminal, example, **{"20": "2"})] == [True] * 3


@pytest.mark.parametrize("number", [0, 1])
def test_the_fault_suite_plays_a_scenario_whose_history_is_judged_again(
    terminal: Terminal, number: int
) -> None:
    (terminal.folder / "tasks.jsonl").write_text('{"handler": "letters.send", "body": {"to": "ann"}}\n')
    terminal.profile += "export TMPDIR=$PWD\n"
    follow(terminal, examples("internals/fault-suite.md", "console")[number])
    (history,) = (
        path for path in terminal.folder.rglob("history.jsonl") if path.with_name("run.json").exists()
    )
    (judging,) = examples("internals/fault-suite.md", "python")
    history.with_name("again.py").write_text(judging)
    verdicts = terminal.run(f"cd {history.parent} && python again.py").splitlines()
    assert [line.split()[-1] for line in verdicts] == ["holds"] * 14


def test_a_drawn_application_is_run_again() -> None:
    (example,) = examples("internals/invariants.md", "console")
    (line,) = commands_of(example)
    words = [sys.executable, *line.split()[1:]]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_commands_for_workflows(terminal: Terminal) -> None:
    (terminal.folder / "shop.py").write_text(SIGN_UP)
    terminal.run(UP.replace("letters", "shop"))
    steering, (replay,) = map(commands_of, examples("guides/workflows.md", "console"))
    submit, why, show, listing, send, cancel = steering
    run = terminal.run(submit).strip()
    eventually("the run sleeps", lambda: "It sleeps until" in terminal.run(why))
    assert run in terminal.run(listing)
    terminal.run(send)
    eventually("it has the message", lambda: "not received" in terminal.run(show))
    assert "1 open run can go on" in terminal.run(replay)
    (terminal.folder / "shop.py").write_text(SIGN_UP.replace('sleep("3d")', 'receive("other")'))
    assert "the code now waits for the message 'other' at shop.py:9" in terminal.run(replay, 1)
    terminal.run(cancel)
    eventually("it is cancelled", lambda: "it was cancelled by" in terminal.run(why))
