"""Gives a name to each value of a stamped header, so that a revoke by headers can be stored like one by id.

Celery drops a task if a value of one of its stamped headers equals a revoked value of that header. On both sides a
list stands for each of its items. So a task is revoked exactly if it shares a name with a revoke.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any

from kombu.utils import json
from kombu.utils.functional import maybe_list


def names_in_revoke(headers: Any) -> list[str]:
    """``headers``: the argument of ``revoke_by_stamped_headers``. `celery control` gives it as ["name=value"].
    Raises ValueError for anything else."""
    if isinstance(headers, list) and all(isinstance(each, str) and "=" in each for each in headers):
        headers = dict(each.split("=")[:2] for each in headers)
    if not isinstance(headers, Mapping):
        raise ValueError(f"headers={headers!r} must be a dict, or a list of texts like 'name=value'")
    return _names(headers.items())


def names_of_task(request: Mapping[str, Any]) -> list[str]:
    """``request``: the headers of the task's message."""
    headers = request.get("stamped_headers")
    values = request.get("stamps")
    if not (isinstance(headers, list) and isinstance(values, dict)):
        return []
    return _names((each, values.get(each)) for each in headers if isinstance(each, str))


def _names(headers: Iterable[tuple[Any, Any]]) -> list[str]:
    names = []
    for header, values in headers:
        for value in () if values is None else maybe_list(values, scalars=(Mapping, str, bytes)):
            with suppress(TypeError):  # no task has it, because a task's headers travel as JSON
                text = json.dumps([header, _uniform(value)], sort_keys=True)
                names.append(blake2b(text.encode(), digest_size=16).hexdigest())
    return names


def _uniform(value: Any) -> Any:
    """Gives one form to numbers that Python finds equal: 1, 1.0 and True."""
    if isinstance(value, bool) or (isinstance(value, float) and value.is_integer()):
        return int(value)
    if isinstance(value, list):
        return [*map(_uniform, value)]
    if isinstance(value, dict):
        return {key: _uniform(each) for key, each in value.items()}
    return value
