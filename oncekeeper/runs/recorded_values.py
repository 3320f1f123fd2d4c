"""Gives a workflow's function its arguments, results and messages with the types and values that they had at first.
If today's classes make something else of their JSON, the run stops."""

from __future__ import annotations

import zlib
from typing import Any, NoReturn

import msgspec

from oncekeeper.conversion.calling import Arguments
from oncekeeper.conversion.returns import Returns, rule_in
from oncekeeper.conversion.signature import Signature
from oncekeeper.errors import InvalidTask
from oncekeeper.runs import entries as e
from oncekeeper.runs.likeness import GivenArguments, difference, likeness_of, renamed_field
from oncekeeper.runs.replay import RunReplay


def arguments_of(replay: RunReplay, signature: Signature, body: bytes) -> Arguments:
    try:
        arguments = signature.decode(body)
    except InvalidTask as error:
        why = str(error)
    else:
        why = _compare(replay, "arguments", GivenArguments(signature.by_name(arguments)), None)
    if why:
        replay.halt(f"its arguments do not fit its code any more: {why}")
    return arguments


def message_of(replay: RunReplay, returns: Returns, message: e.Arrived) -> Any:
    try:
        value = returns.from_text(message.value)
    except Exception as error:  # noqa: BLE001 - the message's class may raise anything
        why = rule_in(error)
    else:
        why = _compare(replay, f"message {message.task}", value, msgspec.json.decode(message.value))
    if why:
        replay.halt(f"the message {message.name!r} that it has got does not fit its type any more: {why}")
    return value


def result_of(replay: RunReplay, returns: Returns, called: e.Called, text: msgspec.Raw) -> Any:
    def stop(why: str) -> NoReturn:
        replay.halt(f"the result of step {called.handler} does not fit the type that it declares: {why}")

    if (plain := msgspec.json.decode(text)) is None:
        return None
    try:
        value = returns.from_text(text)
    except Exception as error:  # noqa: BLE001 - the result's class may raise anything
        if returns.names_class:
            stop(rule_in(error))
        value = plain  # the hint is wrong, and a direct call would return this, too
    # A person or a retry may give a step another result.
    name = f"step {called.serial} {zlib.crc32(text):x}"
    is_first = name not in replay.history.notes.values
    if is_first and returns.names_class and (why := renamed_field(value, plain)):
        stop(why)
    if why := _compare(replay, name, value, plain):
        stop(why)
    return value


def _compare(replay: RunReplay, name: str, value: object, plain: object) -> str:
    """Returns how the value differs from the first one of this name. Notes it if it is the first."""
    history = replay.history
    if (first := history.notes.values.get(name)) is not None:
        return difference(first, value, plain)
    history.notes.values[name] = history.new_notes.values[name] = likeness_of(value, plain)
    return ""
