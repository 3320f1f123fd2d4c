"""Checks the options and bodies of tasks. Each function raises InvalidTask, with the field and its rule."""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from oncekeeper.dedup.ids import (
    Ids,
)
from oncekeeper.dedup.value_rules import RULE_CHARS_MAX, parse_rule
from oncekeeper.errors import InvalidTask
from oncekeeper.message.decoding_errors import UNDECODABLE, explain
from oncekeeper.message.envelope import (
    AFTER_MAX,
    BODY_BYTES_MAX,
    ENQUEUED,
    IF_FAILS,
    KEY_TEXT_BYTES_MAX,
    NAME,
    PRIORITY_MAX,
    SMALL_BODY_BYTES,
    THENS,
    TRACESTATE_CHARS_MAX,
    TTR_MS_MAX,
)
from oncekeeper.message.flows import after_texts, parents_in
from oncekeeper.message.nesting import DEPTH_MAX, DEPTH_RULE, is_too_deep
from oncekeeper.text.cutting import cut, quoted

_TRACEPARENT = re.compile(r"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
TRACESTATE = re.compile(f"[ -~]{{1,{TRACESTATE_CHARS_MAX}}}")
_skip = msgspec.json.Decoder(msgspec.Raw).decode


def check_options(handler: str, queue: str, ttr_ms: int, key: str | None) -> None:
    """Raises InvalidTask if an option breaks its rule. All ways to submit a task use this function."""
    if not NAME.fullmatch(handler):
        raise InvalidTask("handler", f"must match {NAME.pattern}, not {quoted(handler)}")
    if not isinstance(queue, str):
        raise InvalidTask("queue", f"must be a text, not {type(queue).__name__}")
    if not NAME.fullmatch(queue):
        raise InvalidTask("queue", f"must match {NAME.pattern}, not {quoted(queue)}")
    if not 0 <= ttr_ms <= TTR_MS_MAX:
        raise InvalidTask("ttr_ms", f"must be from 0 (the handler's own) to {TTR_MS_MAX}, not {ttr_ms}")
    if key is not None:
        check_key(key)


def check_key(key: str) -> None:
    """Raises InvalidTask if an idempotency key breaks its rule."""
    if not isinstance(key, str):
        raise InvalidTask("key", f"must be a text, not {type(key).__name__}")
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        raise InvalidTask("key", "holds a surrogate, which is no character") from None
    if not 1 <= size <= KEY_TEXT_BYTES_MAX:
        raise InvalidTask("key", f"must have 1 to {KEY_TEXT_BYTES_MAX} bytes, not {size}")


def check_traceparent(traceparent: str | None) -> None:
    if traceparent and not _TRACEPARENT.fullmatch(traceparent):
        raise InvalidTask("traceparent", f"must be a W3C traceparent, not {quoted(traceparent)}")


def check_tracestate(tracestate: str) -> None:
    if tracestate != "" and not (isinstance(tracestate, str) and TRACESTATE.fullmatch(tracestate)):
        raise InvalidTask("tracestate", f"must be at most {TRACESTATE_CHARS_MAX} printable ASCII characters")


def check_priority(priority: object) -> int | None:
    """Returns the priority as a plain number, None if it was left out. Raises InvalidTask."""
    if priority is None or priority is msgspec.UNSET:
        return None
    if not isinstance(priority, int) or isinstance(priority, bool) or abs(priority) > PRIORITY_MAX:
        rule = f"must be a whole number from {-PRIORITY_MAX} to {PRIORITY_MAX}, not {cut(repr(priority), 40)}"
        raise InvalidTask("priority", rule)
    return int(priority)


def check_per(per: str) -> str:
    """Returns the same text. Raises InvalidTask unless it is a rule such as ``Handler.per``."""
    if len(per) > RULE_CHARS_MAX or parse_rule(per) is None:
        raise InvalidTask("per", f"must be the rule of a handler, not {quoted(per, 40)}")
    return per


def check_then(then: object) -> str:
    """Returns ``then`` as a text, "" if it was left out. Raises InvalidTask for an unknown value."""
    if then is None or then is msgspec.UNSET:
        return ""
    if then not in THENS and then != ENQUEUED:
        raise InvalidTask("then", f"must be one of {', '.join(THENS)}, not {quoted(then)}")
    return str(then)


def check_number_after(after: Ids) -> Ids:
    """Returns the same ids. Raises InvalidTask if they are too many for a message."""
    parts = len(after_texts(after)) if parents_in(after) else len(after.runs) + len(after.keys)
    if parts > AFTER_MAX:
        rule = f"must have at most {AFTER_MAX} ids, not {parts}; any number of neighbours counts as one"
        raise InvalidTask("after", f"{rule}, unless they have keys")
    return after


def check_after(if_fails: object, has_after: bool) -> str:
    """Returns ``if_fails`` as a text, "" if it was left out. Raises InvalidTask."""
    if if_fails is None or if_fails is msgspec.UNSET or if_fails == "":
        return ""
    if if_fails not in IF_FAILS:
        raise InvalidTask("if_fails", f"must be one of {', '.join(IF_FAILS)}, not {quoted(if_fails)}")
    if not has_after:
        raise InvalidTask("if_fails", "needs after, which names the tasks that may fail")
    return str(if_fails)


def check_bodies(bodies: Sequence[bytes]) -> bool:
    """Raises InvalidTask unless each body is one JSON object that ``check_body`` accepts. Bodies are stored side by
    side in one JSON text, so a broken one would break the others.

    Returns whether a body has more than SMALL_BODY_BYTES."""
    has_large = False
    try:
        for body in bodies:
            # This loop runs for each task, and most bodies need no call of check_body.
            if len(body) > 2 * DEPTH_MAX or body[:1] != b"{" or not body.isascii():
                check_body(body)
                has_large |= len(body) > SMALL_BODY_BYTES
            _skip(body)
    except UNDECODABLE as error:
        raise InvalidTask(*explain(error, "body")) from None
    return has_large


def check_body(body: bytes) -> None:
    """Raises InvalidTask unless ``body``, which is a JSON text already, is an object, in UTF-8, and neither too
    large nor nested too deeply."""
    check_body_text(body)
    check_nesting(body)


def check_nesting(body: bytes) -> None:
    if is_too_deep(body):
        raise InvalidTask("body", DEPTH_RULE)


def check_body_text(body: bytes) -> None:
    if len(body) > BODY_BYTES_MAX:
        raise InvalidTask(
            "body", f"has {len(body)} bytes, the most is {BODY_BYTES_MAX}: pass a reference instead"
        )
    if body.lstrip()[:1] != b"{":
        raise InvalidTask("body", "must be a JSON object: the handler's arguments by name")
    if not body.isascii():
        try:
            body.decode()
        except UnicodeDecodeError as error:
            # msgspec copied the body without checking its encoding. A worker or a browser could not read it later.
            raise InvalidTask("body", f"must be UTF-8: {error.reason} at byte {error.start}") from None
