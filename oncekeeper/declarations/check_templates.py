"""The templates of ``checks.file`` and ``checks.http``, such as ``"out/{order.id}-{task_id}.pdf"``.

A template that is filled wrongly names something that does not exist. The check then says "no effect", and the task
runs a second time.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from string import Formatter
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from oncekeeper.conversion.parameters import signature_of
from oncekeeper.declarations.per_value import CALLS
from oncekeeper.errors import InvalidHandler

if TYPE_CHECKING:
    from oncekeeper.declarations.checked_options import CheckedOptions

_DELIMITERS = "/?&=:;,@"
_AMBIGUOUS = "{task_id} could mean the task's id or the handler's argument: give a function instead"


class _UrlFormatter(Formatter):
    def get_field(self, field_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """An argument without items counts as its text: ``{uuid[0]}`` is its first character."""
        name, bracket, _ = field_name.partition("[")
        if bracket and name in kwargs and not hasattr(type(kwargs[name]), "__getitem__"):
            kwargs = {name: str(kwargs[name])}
        return super().get_field(field_name, args, kwargs)

    def format_field(self, value: Any, format_spec: str) -> str:
        # The slash of {day:%Y/%m} belongs to the template, and not to the value.
        is_time = "%" in format_spec and hasattr(value, "strftime")
        return quote(_formatted(value, format_spec), safe=_DELIMITERS if is_time else "")


def _formatted(value: object, spec: str) -> str:
    """Formats as an f-string does. But a value that would refuse the spec counts as its text, and so does a time
    whose spec has no directive: ``{day:.10}`` cuts it."""
    if spec and ("%" in spec or not hasattr(value, "strftime")):
        with suppress(TypeError, ValueError):
            return format(value, spec)
    return format(str(value), spec)


def filled_path(template: str, arguments: Mapping[str, Any], task_id: str) -> str:
    return template.format_map(_values(template, arguments, task_id))


def filled_url(template: str, arguments: Mapping[str, Any], task_id: str) -> str:
    """Quotes each field only after its item, attribute and format were applied."""
    return _UrlFormatter().vformat(template, (), _values(template, arguments, task_id))


def _values(template: str, arguments: Mapping[str, Any], task_id: str) -> dict[str, Any]:
    if "task_id" in arguments and "task_id" in _names_in(template):
        raise InvalidHandler(_AMBIGUOUS)
    return {"task_id": task_id, **arguments}


def _names_in(template: str) -> list[str]:
    """Returns "order" for ``{order.id}``. Raises ValueError if a brace lacks its partner."""
    fields = (field for _, field, _, _ in Formatter().parse(template) if field is not None)
    return [re.split(r"[.\[]", field)[0] for field in fields]


def has_task_id(template: object) -> bool:
    try:
        return isinstance(template, str) and "task_id" in _names_in(template)
    except ValueError:  # such a check raises, and a person decides anyway
        return False


def verify_template(template: object, handler: CheckedOptions) -> None:
    """Raises InvalidHandler if the handler's arguments cannot fill the template. Only with ``strict``, because
    programs of earlier releases must still start: their check raises after a crash, and a person decides."""
    if not (handler.strict and isinstance(template, str)):
        return
    # The message leaves the template out, because a URL may have a secret.
    start = f"{handler.name}: in the template of its check"
    try:
        names = _names_in(template)
    except ValueError as error:
        raise InvalidHandler(f"{start}: {error}") from None
    parameters = signature_of(getattr(handler.function, CALLS, handler.function)).parameters
    if "task_id" in names and "task_id" in parameters:
        raise InvalidHandler(f"{start}, {_AMBIGUOUS}")
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return
    known = dict.fromkeys([*parameters, "task_id"])
    for name in names:
        if name not in known:
            raise InvalidHandler(f"{start}, {{{name}}} is unknown: there are {', '.join(known)}")
