"""Writes the results of a run into a directory: history.jsonl, run.json, and trace.json.

trace.json shows the run over time: tasks, leaders, faults and tasks in doubt. It has the trace event format of
Chrome, which https://ui.perfetto.dev and other viewers open.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from oncekeeper.chaos.recording import events, file
from oncekeeper.chaos.recording.events import History
from oncekeeper.chaos.scenarios.run import Run
from oncekeeper.dedup.ids import id_text
from oncekeeper.raft.ledger.answers import Outcome
from oncekeeper.raft.ledger.commands import Verdict


def write_report(run: Run, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    file.write(run.history, directory / "history.jsonl")
    (directory / "run.json").write_text(json.dumps(run.document(), indent=1) + "\n")
    (directory / "trace.json").write_text(json.dumps(TraceReport(run.history).document()))


class TraceReport:
    """Turns a history into trace events. Viewers show a group of tracks for each node and link, and one for all
    tasks."""

    def __init__(self, history: History) -> None:
        self._groups: dict[str, int] = {}
        self._tracks: dict[tuple[str, str], int] = {}
        self._events: list[dict[str, Any]] = []
        self._add_leaders(history)
        self._add_faults(history)
        self._add_tasks(history)
        self._add_suspects(history)

    def document(self) -> dict[str, Any]:
        names = [
            {"ph": "M", "name": "process_name", "pid": number, "args": {"name": group}}
            for group, number in self._groups.items()
        ]
        names += [
            {
                "ph": "M",
                "name": "thread_name",
                "pid": self._groups[group],
                "tid": number,
                "args": {"name": track},
            }
            for (group, track), number in self._tracks.items()
        ]
        return {"displayTimeUnit": "ms", "traceEvents": names + self._events}

    def _add(self, phase: str, group: str, track: str, name: str, t_ns: int, **more: Any) -> None:
        """Adds an event. ``phase`` is a letter of the trace event format: B and E begin and end a span of the
        track; b and e begin and end a span that may overlap with others; i and n are moments."""
        pid = self._groups.setdefault(group, len(self._groups) + 1)
        tid = self._tracks.setdefault((group, track), len(self._tracks) + 1)
        event = {"ph": phase, "cat": track, "name": name, "pid": pid, "tid": tid, "ts": t_ns / 1000}
        self._events.append(event | more)

    def _add_faults(self, history: History) -> None:
        for each in history.faults:
            for where in each.where or ("cluster",):
                self._add(
                    "B" if each.kind == "FAULT" else "E", where, f"fault: {each.name}", each.name, each.t_ns
                )

    def _add_leaders(self, history: History) -> None:
        leading: set[str] = set()
        for each in sorted(history.leaders, key=lambda led: led.t_ns):
            if each.node in leading:
                self._add("E", each.node, "leads", "", each.t_ns)
                leading.remove(each.node)
            if each.leads:
                self._add("B", each.node, "leads", f"term {each.term}", each.t_ns)
                leading.add(each.node)

    def _add_tasks(self, history: History) -> None:
        """Adds a span for each task, from its submit to its effect, and the moments when nodes claimed it."""
        for submitted in history.submitted.values():
            self._add(
                "b", "tasks", "tasks", submitted.handler, submitted.t_ns, id2=_local(id_text(submitted.id))
            )
        for effect in history.effects:
            task = history.submitted.get(effect.id)
            name = task.handler if task else ""
            args = {"fence": effect.fence}
            self._add("e", "tasks", "tasks", name, effect.t_ns, id2=_local(id_text(effect.id)), args=args)
        for each in history.operations:
            if each.kind == "CLAIM" and each.outcome is Outcome.GRANTED:
                node = each.process.partition("/")[0]
                self._add("i", node, "claims", id_text(each.id), each.returned_ns, s="t")

    def _add_suspects(self, history: History) -> None:
        """Adds a span for each task in doubt, from the loss of its claim to its resolution."""
        for each in history.decisions:
            match each:
                case events.Suspected(why=why, node=node):
                    phase = "b"
                    args = {node: why}
                case events.Testified(node=node, fact=fact):
                    phase = "n"
                    args = {node: fact.name}
                case events.Ruled(verdict=verdict, by=by) if verdict is not Verdict.HELD:
                    phase = "e"
                    args = {by: verdict.name}
                case _:
                    continue
            claim = _local(f"{id_text(each.id)}, fence {each.fence}")
            self._add(phase, "tasks", "suspects", "suspect", each.t_ns, id2=claim, args=args)


def _local(name: str) -> dict[str, str]:
    """Returns an id by which viewers distinguish the overlapping spans of one group."""
    return {"local": name}
