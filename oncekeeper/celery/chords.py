"""Makes the result backends' counting of chords safe against workers that die.

A backend counts the members of a chord that have ended, and the last one sends the callback. If a worker dies after
the count, the member is counted again by its next attempt, or after a person's resolution.

- Redis counts each member once. But the last member claims the callback for some seconds, and others would leave it
  to that dead worker. So a repeated attempt waits until the claim has ended.
- The caches and django-celery-results would count the member twice, and the chord would never end. So their
  counters are not used: a member looks whether all results are there, and then sends Celery's task
  ``chord_unlock``.
- All other backends use ``chord_unlock`` from the start, and need nothing.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import wraps
from typing import Any

from celery.result import GroupResult

from oncekeeper.celery.sends import Sends, sends_here
from oncekeeper.host.libraries import require

_LOOK_S = 0.2


def guard(backend: Any) -> None:
    """Changes one backend object. Call it only once for each."""
    kinds = {kind.__module__ for kind in type(backend).__mro__}
    count = backend.on_chord_part_return
    if "celery.backends.redis" in kinds:
        join = _join_by_claim
    elif "django_celery_results.backends.database" in kinds:
        require("django-celery-results")
        join = _join_by_row
        backend.apply_chord = _unless_row_exists(backend.apply_chord)
    elif getattr(backend, "implements_incr", False):
        join = _join_by_saved_group
    else:
        return

    def on_chord_part_return(request: Any, *args: Any, **kwargs: Any) -> None:
        if (sends := sends_here()) is None or not request.group:
            count(request, *args, **kwargs)
            return
        join(backend, request, sends, lambda: count(request, *args, **kwargs))

    backend.on_chord_part_return = on_chord_part_return


def _join_by_claim(backend: Any, request: Any, sends: Sends, count: Callable[[], None]) -> None:
    claim = backend.get_key_for_group(request.group, ".c")
    while sends.is_repeated and backend.client.get(claim) not in (None, b"done", "done"):
        time.sleep(_LOOK_S)
    with sends.of_chord(request.group):
        count()


def _join_by_row(backend: Any, request: Any, sends: Sends, count: Callable[[], None]) -> None:
    row = _rows(request.group).first()
    if row is not None and _are_ready(members := row.group_result(app=backend.app)):
        _unlock(backend, request, sends, members, f"{request.group}/{row.pk}")
        _rows(request.group).delete()


def _join_by_saved_group(backend: Any, request: Any, sends: Sends, count: Callable[[], None]) -> None:
    members = GroupResult.restore(request.group, backend=backend)
    if members is not None and _are_ready(members):
        _unlock(backend, request, sends, members, request.group)
        members.delete(backend)


def _are_ready(members: GroupResult) -> bool:
    # The last members are mostly the last to end.
    return all(each.ready() for each in reversed(members.results))


def _unlock(backend: Any, request: Any, sends: Sends, members: GroupResult, name: str) -> None:
    # Members that end together all get here.
    was_repeated = sends.is_repeated
    sends.is_repeated = True
    try:
        with sends.of_chord(name):
            backend.fallback_chord_unlock(members, backend.app.signature(request.chord), countdown=None)
    finally:
        sends.is_repeated = was_repeated


def _unless_row_exists(apply_chord: Callable[..., None]) -> Callable[..., None]:
    """A lost attempt may have begun the chord that follows it in a chain. A second row would be refused."""

    @wraps(apply_chord)
    def apply(header: Any, *args: Any, **kwargs: Any) -> None:
        if not _rows(header.id if isinstance(header, GroupResult) else header[0]).exists():
            apply_chord(header, *args, **kwargs)

    return apply


def _rows(group_id: str) -> Any:
    from django_celery_results.models import ChordCounter

    return ChordCounter.objects.filter(group_id=group_id)
