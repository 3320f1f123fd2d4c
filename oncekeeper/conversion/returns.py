"""Converts a handler's result to JSON, and back to the type that the handler declares.

The task has taken effect by then, so a result is dropped only if the conversion would change its value. If the
result only changes its type or loses fields, it is kept, and the worker's log says so once.
"""

from __future__ import annotations

import logging
import math
import typing
from contextlib import suppress
from functools import cached_property
from typing import Any

import msgspec

from oncekeeper.conversion.hints import UNKNOWN_TO_MSGSPEC, hints_in
from oncekeeper.conversion.pydantic_models import decode_model
from oncekeeper.conversion.tagged import is_loose, tag, untag
from oncekeeper.conversion.values import (
    ANY,
    UNENCODABLE,
    Change,
    Harm,
    are_equal,
    encode_json,
    is_exact,
    is_plain,
    json_form,
    keeps_plain,
    safe_types,
    worst_change,
)
from oncekeeper.conversion.zones import lost_zone, may_have_times
from oncekeeper.errors import UnencodableResult

_log = logging.getLogger("oncekeeper.worker")


class Returns:
    """The return type of one handler. ``is_json``: the results come from another language, as JSON."""

    def __init__(self, name: str, hint: Any, keep_types: bool, is_json: bool) -> None:
        self._name = name
        self.hint = hint
        try:
            self._kind = msgspec.inspect.type_info(hint)
        except UNKNOWN_TO_MSGSPEC as error:
            self._kind = ANY  # such results arrive as plain JSON values
            if isinstance(error, RecursionError) and not _names_class(hint):
                self.hint = Any  # each conversion would fail in the same way
        self._is_json = is_json
        self._is_tagged = keep_types and is_loose(self._kind)
        self._is_exact = is_exact(self._kind)
        self._keeps_plain = keeps_plain(self._kind)
        self._safe = safe_types(self._kind)
        self._is_timed = self._is_tagged or may_have_times(self._kind)
        self._has_warned = False

    def encode(self, value: object) -> bytes:
        """Raises UnencodableResult if the result has no JSON form, or if its value would change."""
        if type(value) is msgspec.Raw:
            return bytes(value)
        try:
            text = encode_json(tag(value) if self._is_tagged else value)
            if type(value) in self._safe or self._is_json or (type(value) is float and math.isfinite(value)):
                return text
            change = self._change(value, text)
            if change is not None and change.harm is Harm.WRONG:
                # Where the hint says float, the texts "nan" and "inf" are read as these numbers.
                text = encode_json(_spelled(json_form(value)))
                if (spelled := self._change(value, text)) is None or spelled.harm is not Harm.WRONG:
                    change = spelled
        except UNENCODABLE as error:
            rule = str(error).replace("`", "")
            raise UnencodableResult(f"{self._name}: the result has no JSON form: {rule}") from None
        if change is not None and change.harm is Harm.WRONG:
            raise UnencodableResult(f"{self._name}: the result: {change.rule}")
        if change is not None and not self._has_warned:
            self._has_warned = True
            _log.warning("%s: the result: %s", self._name, change.rule)
        return text

    def _change(self, value: object, text: bytes) -> Change | None:
        if self._keeps_plain and is_plain([value]):
            return None
        plain = msgspec.json.decode(text)
        try:
            arrived = self.convert(plain)
        except Exception:  # noqa: BLE001 - the result's class may raise anything; then callers get plain JSON
            return worst_change(value, plain, ANY)
        is_equal = self._is_exact and are_equal(value, arrived)
        change = None if is_equal else worst_change(value, arrived, self._kind)
        return change or (lost_zone(value, arrived) if self._is_timed and not self._has_warned else None)

    def refusal(self, plain: Any) -> str:
        """Returns why a plain JSON value does not fit the type; "" if it does."""
        try:
            self.convert(plain)
        except Exception as error:  # noqa: BLE001 - the value's class may raise anything
            return rule_in(error)
        return ""

    @cached_property
    def names_class(self) -> bool:
        """Whether a plain JSON value would be no fair substitute for a value of this type."""
        return self._is_tagged or _names_class(self.hint)

    def from_text(self, text: bytes | msgspec.Raw) -> Any:
        """Does ``convert`` for a JSON text. A Decimal gets all digits of a number, as in a task's arguments."""
        if self._is_tagged:
            return untag(msgspec.json.decode(text))
        return msgspec.json.decode(text, type=self.hint, strict=False, dec_hook=decode_model)

    def convert(self, plain: Any) -> Any:
        """Converts a plain JSON value to the type. Raises if it does not fit."""
        if self._is_tagged:
            return untag(plain)
        return msgspec.convert(plain, self.hint, strict=False, dec_hook=decode_model)

    def decode(self, plain: Any) -> Any:
        """Converts a plain JSON value to the return type. Returns it unchanged if it does not fit."""
        with suppress(Exception):  # as in ``_change``, which has warned of it in the worker's log
            return self.convert(plain)
        return plain


def rule_in(error: Exception) -> str:
    """Returns what an error of a conversion says."""
    return str(error).replace("`", "") or type(error).__name__


def _names_class(hint: Any) -> bool:
    return any(map(_is_class, hints_in(hint)))


def _is_class(hint: Any) -> bool:
    kind = typing.get_origin(hint) or getattr(hint, "__supertype__", hint)
    is_general = getattr(kind, "__module__", "") in ("builtins", "typing", "types", "collections.abc")
    return isinstance(kind, type) and not is_general and not issubclass(kind, dict)


def _spelled(plain: Any) -> Any:
    if isinstance(plain, dict):
        return {key: _spelled(each) for key, each in plain.items()}
    if isinstance(plain, (list, tuple)):
        return list(map(_spelled, plain))
    return repr(plain) if isinstance(plain, float) and not math.isfinite(plain) else plain
