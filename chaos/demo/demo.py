"""Runs the demo: three nodes charge orders, while the leader and three workers are killed. Then the money is
counted.

Each of these faults happens once:

- A worker is killed before the database's commit: the charge has not happened.
- A worker is killed after the commit, before it could report it: the charge has happened.
- A worker is killed after it wrote a receipt: the receipt was sent.
- The mail service sends a receipt only after the shop has stopped waiting: the handler raises TimeoutError.
- The leader (the whole node) is killed when a third of the orders is charged.

Each kill leaves some tasks in doubt. The demo shows the evidence that settled them.

``failover_ms`` is the time from the leader's death until a task was settled under the next leader. To measure it,
the two other nodes are asked every few milliseconds. The time ends when one of them knows a leader of a later term,
and their number of settled tasks has grown since then. A settlement needs a majority, so tasks that were claimed
before the kill cannot make the time too short.

If the demo has started a Kafka broker, there is one more fault. After the cluster has a new leader, the broker is
killed and restarted. Some orders are only submitted after that, so that they go through the restarted broker.
"""

from __future__ import annotations

import math
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from oncekeeper import Client
from oncekeeper.chaos.demo.account import (
    DemoResult,
    SuspectStory,
    charges_standing,
    count_money,
    count_receipts,
)
from oncekeeper.chaos.local_kafka.broker import Broker
from oncekeeper.chaos.local_kafka.trial import EMBEDDED, KAFKA, Trial, trial_log
from oncekeeper.chaos.strike_and_heal import signals_interrupt
from oncekeeper.cli.api import Api, connect_directory, quoted
from oncekeeper.cli.console import running_link
from oncekeeper.cli.output import CliError, console
from oncekeeper.cli.preparing import prepare
from oncekeeper.cli.starting import SupervisorLog, bring_down, is_ready, wait_ready
from oncekeeper.dedup.ids import TaskId, id_text
from oncekeeper.examples.orders import Order, read_orders, write_orders
from oncekeeper.examples.traps import caught, set_trap
from oncekeeper.node.cluster.directory import ClusterDirectory
from oncekeeper.node.cluster.locks import signal_holder
from oncekeeper.node.cluster.supervisor import start_supervisor
from oncekeeper.node.history.history_file import HistoryFile
from oncekeeper.node.history.model import EventKind

APP = "oncekeeper.examples.shop:app"
NODES = 3
SUBMIT_TASKS = 2_000
RECEIPT_EACH = 100  # one receipt for this many orders
POLL_S = 0.02
STATUS_S = 0.3  # the pause between two status requests, because each makes work for all nodes
FAILOVER_POLL_S = 0.005
FAILOVER_S_MAX = 30.0

# The surviving nodes may have finished their tasks before the leader is killed. So some orders are kept back, one
# for each partition. Until a task is settled under the next leader, the demo submits one of these orders every
# SPARE_S seconds.
SPARE_ORDERS = 12
SPARE_S = 0.5

# If there is no progress for this long, something is wrong. There is no limit for the whole demo, because that
# depends on the machine.
STALL_S_MAX = 30.0
# Longer on Kafka, because a killed broker must restart, or notice that a node is gone (by default in 45 s).
KAFKA_STALL_S_MAX = 90.0
READY_S_MAX = 60.0
HISTORY_EVENTS_MAX = 100_000


def run_demo(
    count: int, directory: Path | None, quiet: bool, log: str = EMBEDDED, console: bool = False
) -> DemoResult:
    """``console``: shows a link to the web console, and keeps the cluster until Ctrl-C."""
    home = (directory or Path(tempfile.mkdtemp(prefix="oncekeeper-demo-"))).absolute()
    home.mkdir(parents=True, exist_ok=True)
    outcome: DemoResult | None = None
    try:
        with signals_interrupt():
            if log == KAFKA and not quiet:
                print("starting a Kafka broker …", flush=True)
            with trial_log(log, home, "demo") as trial:
                result = Demo(home, count, quiet, trial, console).run()
            outcome = result
        return outcome
    finally:
        if directory is None and outcome is not None and outcome.is_right:
            shutil.rmtree(home, ignore_errors=True)
        elif not quiet:
            print(f"everything that was written is in {home}", file=sys.stderr)


class Demo:
    def __init__(self, home: Path, count: int, quiet: bool, trial: Trial, web: bool) -> None:
        self._home = home
        self._has_web = web
        self._trial = trial
        self._shop = home / "shop"
        self._count = count
        self._outcome = DemoResult(on_kafka=trial.is_kafka, restarts_wanted=int(trial.broker is not None))
        self._asked_s = 0.0
        self._console: Any = None if quiet else console()

    def run(self) -> DemoResult:
        began = time.monotonic()
        orders = self._write_orders()
        os.environ["SHOP_DIR"] = str(self._shop)
        cluster = prepare(
            self._home / "cluster", nodes=NODES, app=APP, app_dir=self._home, log=self._trial.log_settings
        )
        self._say(f"starting {NODES} nodes …")
        watched = SupervisorLog(cluster)
        process = start_supervisor(cluster, restart=True, die_with_us=True, console=self._has_web)
        try:
            api = connect_directory(cluster.dir)
            wait_ready(api, READY_S_MAX, lambda: watched.refuse_failures(process))
            if self._has_web:
                self._say(f"watch it in a browser: {running_link(cluster.dir)}")
            self._charge(cluster, api, orders)
            self._collect_evidence(cluster, api)
            if self._has_web:
                self._count_and_report(orders, began)
                self._stay(cluster)
        finally:
            # Stop the nodes also after Ctrl-C.
            bring_down(cluster, timeout_s=15)
            process.wait()
        if not self._has_web:
            self._count_and_report(orders, began)
        return self._outcome

    def _count_and_report(self, orders: list[Order], began: float) -> None:
        count_money(self._outcome, self._shop, orders)
        count_receipts(self._outcome, self._shop, orders[::RECEIPT_EACH])
        self._outcome.wall_s = time.monotonic() - began
        self._report()

    def _stay(self, cluster: ClusterDirectory) -> None:
        """Keeps the cluster until Ctrl-C, so that a person can look at what happened."""
        self._say(f"\nthe cluster still runs; look around: {running_link(cluster.dir)}\nCtrl-C ends it")
        with suppress(KeyboardInterrupt):
            while True:
                time.sleep(3600)

    def _say(self, text: str) -> None:
        if self._console is not None:
            self._console.print(text, markup=False, soft_wrap=True)  # links stay whole

    def _write_orders(self) -> list[Order]:
        self._shop.mkdir()
        path = self._home / "orders.jsonl"
        write_orders(path, self._count)
        return read_orders(path)

    # --- the run --------------------------------------------------

    def _charge(self, cluster: ClusterDirectory, api: Api, orders: list[Order]) -> None:
        receipts = orders[::RECEIPT_EACH]
        # Spread the faults over the run. The two charges are far apart, so that each kills another worker.
        for place, order in (
            ("before-commit", orders[len(orders) // 5]),
            ("after-commit", orders[len(orders) * 3 // 5]),
            ("after-receipt", receipts[len(receipts) // 2]),
            ("late-answer", receipts[-1]),
        ):
            set_trap(self._shop, f"{place}-{order['order_id']}")
        broker = self._trial.broker
        later = len(orders) // 4 if broker is not None else 0
        rest_at = len(orders) - later
        at_once = orders[: rest_at - SPARE_ORDERS]
        spare = orders[rest_at - SPARE_ORDERS : rest_at]
        with Client(cluster.dir) as client:
            began = time.monotonic()
            self._submit(client, "shop.charge", at_once, _charge_body)
            self._submit(client, "shop.send_receipt", receipts, _receipt_body)
            seconds = time.monotonic() - began
            self._say(f"submitted {len(at_once):,} orders and {len(receipts):,} receipts in {seconds:.1f} s")
            self._say(f"the mail service will answer too late for order {receipts[-1]['order_id']}")
            with self._progress(len(orders)) as show:
                self._until(lambda: charges_standing(self._shop) >= len(orders) // 3, show)
                self._kill_leader(cluster, api, lambda: self._submit_spare(client, spare, 1))
                self._submit_spare(client, spare, SPARE_ORDERS)
                if broker is not None:
                    self._restart_broker(broker, show)
                    self._submit(client, "shop.charge", orders[rest_at:], _charge_body)
                    self._say(f"submitted the other {later:,} orders")
                self._until(lambda: self._is_finished(api), show)

    def _restart_broker(self, broker: Broker, show: Callable[[int], None]) -> None:
        """Kills the broker and starts it again. During that time the nodes run the tasks that they have already
        read."""
        pid = broker.pid
        broker.kill()
        self._say(f"killed the Kafka broker, process {pid}, with SIGKILL")
        began = time.monotonic()
        broker.start(wait=False)
        self._until(lambda: broker.number in broker.alive(), show)
        broker.wait_ready({broker.number})
        self._outcome.broker_restarts += 1
        self._say(f"started it again; it answers after {time.monotonic() - began:.1f} s")

    def _submit(
        self, client: Client, handler: str, orders: list[Order], body: Callable[[Order], dict[str, object]]
    ) -> None:
        for at in range(0, len(orders), SUBMIT_TASKS):
            client.submit_many(handler, [body(order) for order in orders[at : at + SUBMIT_TASKS]])

    def _submit_spare(self, client: Client, spare: list[Order], count: int) -> None:
        self._submit(client, "shop.charge", spare[:count], _charge_body)
        del spare[:count]

    def _is_finished(self, api: Api) -> bool:
        if time.monotonic() < self._asked_s + STATUS_S:
            return False
        self._asked_s = time.monotonic()
        try:
            answer = api.get("/v1/status")
        except CliError:
            return False  # there is no leader at the moment
        self._outcome.unresolved = answer["tasks"]["suspect"]
        # Do not wait for tasks in doubt that need a person. The result will show them.
        return bool(answer["idle"]) and answer["tasks"]["suspect"] == answer["held"]

    def _until(self, reached: Callable[[], bool], show: Callable[[int], None]) -> None:
        """Kills the workers that wait to be killed, and shows the progress. Ends when ``reached()`` is true, or
        when there is no more progress."""
        patience_s = KAFKA_STALL_S_MAX if self._trial.is_kafka else STALL_S_MAX
        moved = time.monotonic()
        standing = -1
        while True:
            for place, pid in self._kill_caught().items():
                self._say(f"killed worker process {pid} {_where(place)}")
            now_standing = charges_standing(self._shop)
            if now_standing != standing:
                moved = time.monotonic()
                standing = now_standing
                show(standing)
            if reached():
                return
            if time.monotonic() - moved > patience_s:
                raise CliError(f"nothing has moved for {patience_s:g} s; {standing} orders are charged")
            time.sleep(POLL_S)

    def _kill_caught(self) -> dict[str, int]:
        """Kills the workers that wait to be killed, and returns their pids by the place where each waited."""
        found = caught(self._shop)
        for pid in found.values():
            with suppress(ProcessLookupError):  # it has died with the leader
                os.kill(pid, signal.SIGKILL)
        return found

    def _kill_leader(self, cluster: ClusterDirectory, api: Api, give_work: Callable[[], None]) -> None:
        # A busy leader may answer too late, or an election may be under way.
        rows = wait_ready(api, READY_S_MAX, lambda: None, lambda rows: is_ready(rows, ()))
        term, leader = max((row["term"], row["node"]) for row in rows if row.get("role") == "leader")
        survivors = [peer.http for name, peer in cluster.peers.items() if name != leader]
        # Open the connections before the kill, so that the time for opening them is not measured.
        watch = connect_directory(cluster.dir)
        watch.keep_only(survivors)
        list(watch.ask_each("/v1/status?local=1"))
        if not signal_holder(cluster.node_lock(leader), signal.SIGKILL):
            raise CliError(f"{leader} was gone before it could be killed")
        killed = time.monotonic()
        self._say(f"killed the leader, {leader}, with SIGKILL (it is started again at once)")
        self._outcome.failover_ms = self._watch_failover(watch, term, killed, give_work)
        self._say(f"{self._outcome.failover_ms} ms later a task was settled under the next leader")

    def _watch_failover(self, watch: Api, old_term: int, killed: float, give_work: Callable[[], None]) -> int:
        settled_before = -1
        spare_at = math.inf
        while time.monotonic() - killed < FAILOVER_S_MAX:
            rows = [row for _, row in watch.ask_each("/v1/status?local=1") if row is not None]
            settled = sum(row["tasks_settled"] for row in rows)
            if settled_before >= 0 and settled > settled_before:
                return round((time.monotonic() - killed) * 1000)
            if settled_before < 0 and any(row["term"] > old_term and row["leader"] for row in rows):
                settled_before = settled
                spare_at = time.monotonic() + SPARE_S
            if time.monotonic() > spare_at:
                give_work()
                spare_at = time.monotonic() + SPARE_S
            self._kill_caught()
            time.sleep(FAILOVER_POLL_S)
        raise CliError(f"no task was settled within {FAILOVER_S_MAX:g} s of the leader's end")

    # --- the evidence --------------------------------------------------

    def _collect_evidence(self, cluster: ClusterDirectory, api: Api) -> None:
        """Finds all tasks that were in doubt, in the histories of all nodes, and collects what happened to some of
        them."""
        suspects = _suspects_of(cluster)
        self._outcome.suspects = len(suspects)
        told: dict[tuple[str, ...], int] = {}
        for text in suspects:
            answer = api.get(f"/v1/tasks/{quoted(text)}/why")
            # Show only one task for each combination of loss, testimony and settlement.
            kind = tuple(f"{each['kind']}{each['what']}{each['by']}" for each in answer["events"])
            told[kind] = told.get(kind, 0) + 1
            if told[kind] == 1:
                what = f"{answer['handler']} {answer['body']}" if answer["handler"] else ""
                self._outcome.evidence.append(SuspectStory(text, what, answer["story"]))

    # --- the report --------------------------------------------------

    def _report(self) -> None:
        if self._console is None:
            return
        from rich.table import Table

        done = self._outcome
        self._say(f"\n{done.suspects:,} tasks were in doubt. One of each kind, and the evidence:")
        for evidence in done.evidence:
            self._say(f"\n  {evidence.id}  {evidence.what}")
            for sentence in evidence.story:
                self._say(f"    {sentence}")
        table = Table(box=None, pad_edge=False, show_header=False)
        for name, value in (
            ("orders submitted", f"{done.submitted:,}"),
            ("charged", f"{done.effects:,}"),
            ("lost", f"{done.lost:,}"),
            ("twice", f"{done.twice:,}"),
            ("money due", _euros(done.cents_due)),
            ("money charged", _euros(done.cents_charged)),
            ("suspects", f"{done.suspects:,}, of them unresolved {done.unresolved:,}"),
            ("leader's kill to the next settled task", f"{done.failover_ms:,} ms"),
            ("all in all", f"{done.wall_s:.1f} s"),
        ):
            table.add_row(name, value)
        self._say("")
        self._console.print(table)
        self._say("\nevery order took effect exactly once" if done.is_right else "\nTHIS IS WRONG")

    @contextmanager
    def _progress(self, total: int) -> Iterator[Callable[[int], None]]:
        if self._console is None or not self._console.is_terminal:
            yield lambda standing: None
            return
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

        with Progress(
            "charging", BarColumn(), MofNCompleteColumn(), TimeElapsedColumn(), console=self._console
        ) as progress:
            meter = progress.add_task("charging", total=total)
            yield lambda standing: progress.update(meter, completed=standing)


def _charge_body(order: Order) -> dict[str, object]:
    return {"order_id": order["order_id"], "amount_cents": order["amount_cents"]}


def _receipt_body(order: Order) -> dict[str, object]:
    return {"order_id": order["order_id"], "to": order["customer"]}


def _where(place: str) -> str:
    stage, _, order = place.rpartition("-")
    said = {
        "before-commit": "inside the charge of order {}, before the database's commit",
        "after-commit": "after it had charged order {}, before it could say so",
        "after-receipt": "after it had sent the receipt of order {}, before it could say so",
    }[stage]
    return said.format(order)


def _suspects_of(cluster: ClusterDirectory) -> list[str]:
    found: set[TaskId] = set()
    for node in cluster.peers:
        with closing(HistoryFile(cluster.node_dir(node) / "history.db")) as history:
            for event in history.events_of(EventKind.SUSPECTED, HISTORY_EVENTS_MAX):
                found.update(event.ids)
    return sorted(id_text(each) for each in found)


def _euros(cents: int) -> str:
    return f"€ {cents // 100:,}.{cents % 100:02d}"
