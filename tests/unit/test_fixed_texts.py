"""Texts that must not be reworded, because they are stored, or because programs of a release search for them."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.node.coordinator.base.slices import SliceState
from oncekeeper.node.telemetry.activity import STUCK, NodeStep, TaskActivity
from oncekeeper.node.telemetry.notes import NoteTopic, topic_of
from oncekeeper.node.views.task.histories import TaskHistory
from oncekeeper.node.views.task.state import BROUGHT_BACK
from oncekeeper.raft.ledger.cancel_causes import EXPIRED, LEAD_FAILED
from oncekeeper.text.hints import IS_NEW

ROOT = Path(__file__).parents[2]


def test_stored_texts_and_those_that_releases_search_for_are_unchanged() -> None:
    assert (BROUGHT_BACK, EXPIRED, LEAD_FAILED) == (
        "brought back by hand",
        "its expiry",
        "the failure of task ",
    )
    assert STUCK == "finds that it is stuck. "
    assert IS_NEW == (
        "If it is new, start a remote worker that has it, or name its queue and say --new (is_new=true)."
    )


@pytest.mark.parametrize("step", NodeStep)
def test_the_sentence_of_a_node_without_codes_says_what_its_codes_would(step: NodeStep) -> None:
    text = f"Node n2 {SliceState[step.name].value}. Node n2 {STUCK}No program fetches tasks."
    assert TaskHistory(now=text).activity == TaskActivity(text, step, "No program fetches tasks.")
    assert TaskHistory(now=text, step="").activity == TaskActivity(text)


@pytest.mark.parametrize(("file", "text", "topic"), [
    ("node/effects/log_reader.py", "the task log cannot be read: ", NoteTopic.LOG),
    ("node/effects/log_reader.py", "tasks wait: ", NoteTopic.KEY),
    ("node/effects/retrying_log.py", "the task log cannot be written: ", NoteTopic.LOG),
    ("node/effects/delay_effects.py", "delayed tasks cannot be read: ", NoteTopic.LOG),
    ("node/effects/other_nodes.py", "tasks of {handler!r} wait: ", NoteTopic.HANDLER),
    ("node/session/generation.py", "the task log cannot be reached: ", NoteTopic.LOG),
    ("oncekeeper/log/postgresql/listener.py", "the task log cannot be reached: ", NoteTopic.LOG),
    ("oncekeeper/log/kafka/group.py", "the consumer group: ", NoteTopic.LOG),
    ("oncekeeper/log/kafka/group.py", "Kafka: ", NoteTopic.LOG),
])  # fmt: skip
def test_a_note_begins_with_the_words_of_its_topic(file: str, text: str, topic: NoteTopic) -> None:
    assert (f'f"{text}' in (ROOT / file).read_text(), topic_of(text)) == (True, topic)
