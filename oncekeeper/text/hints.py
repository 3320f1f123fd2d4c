"""Errors for names that do not exist here. They say what to write instead, also for habits from Celery."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from oncekeeper.errors import InvalidTask
from oncekeeper.text.cutting import listed

NEW_CONTAINERS = "If new containers will bring the handler, name its queue. In a command, also say --new."
RESTART = "If the handler is new, restart the nodes: oncekeeper cluster restart"
NO_TASK = "is no task: it was never submitted, or so long ago that it is forgotten"
OWN_NAMES = "To name a task by a value of your own, write that value as key"
_ALWAYS_LATE = "leave it out: a task is never lost with its worker, and on_doubt says what happens then"
HANDLER_OPTIONS = {
    "max_retries": "write retries=",
    "autoretry_for": "write retry_on=; without it, all exceptions are retried",
    "dont_autoretry_for": "write give_up_on=",
    "throws": "write give_up_on=",
    "default_retry_delay": "write retry_delay=",
    "retry_backoff": "write retry_delay=; the delay always doubles",
    "retry_backoff_max": "write retry_delay_max=",
    "retry_kwargs": "write retries= and retry_delay=",
    "soft_time_limit": "write time_limit=",
    "timeout": "write time_limit=",
    "rate_limit": "write rate=",
    "bind": "leave it out, and call oncekeeper.current_task() in the handler",
    "base": "use @app.middleware or @app.on_failure",
    "ignore_result": "leave it out: results need no backend",
    "acks_late": _ALWAYS_LATE,
    "reject_on_worker_lost": _ALWAYS_LATE,
}
SUBMIT_OPTIONS = {
    "countdown": "write delay=",
    "eta": "write due=",
    "task_id": "write key=",
    "soft_time_limit": "write time_limit=",
    "link": "submit the next task with after=handle",
    "args": "give the arguments to submit(...)",
    "kwargs": "give the arguments to submit(...)",
    "expires": "declare it with the handler: @app.task(expires=...)",
    "retries": "declare it with the handler: @app.task(retries=...)",
}
TASK_ATTRIBUTES = {
    "delay": "call submit(...) with the same arguments",
    "apply_async": "call submit(...), or options(delay=..., queue=...).submit(...)",
    "apply": "call the task like a function",
    "s": "to run tasks in order, call options(after=handle).submit(...)",
    "si": "to run tasks in order, call options(after=handle).submit(...)",
    "retry": "raise oncekeeper.Retry in the handler",
    "request": "call oncekeeper.current_task() in the handler",
}
HANDLE_ATTRIBUTES = {
    "get": "call result()",
    "state": "call status()",
    "ready": "call status()",
    "successful": 'compare status() with "executed"',
    "revoke": "call cancel()",
}


def _similar(name: str, known: Collection[str]) -> list[str]:
    from difflib import get_close_matches  # not at the top: only errors need it

    return get_close_matches(name, known, 1, 0.75)


def did_you_mean(name: str, known: Collection[str]) -> str:
    """Returns a question that names the most similar of the known names; "" if none is similar."""
    similar = _similar(name, known)
    return f"did you mean {similar[0]}?" if similar else ""


NEW_WORKER = "If it is new, start a remote worker that has it"
IS_NEW = f"{NEW_WORKER}, or name its queue and say --new (is_new=true)."
"""Never change this text: clients of release 0.2.0 search for it, and then submit again."""


def not_registered(handler: str, known: Collection[str], remedy: str = RESTART) -> str:
    """Returns the rule that a submit for an unknown handler breaks, with the likely remedies."""
    # The names of one application begin alike, so only their ends tell whether they are similar.
    ends = {name.rpartition(".")[2]: name for name in known}
    similar = [ends[end] for end in _similar(handler.rpartition(".")[2], ends)]
    question = f" Did you mean {similar[0]}?" if similar else ""
    return (
        f"{handler!r} is not registered; the application has: {listed(sorted(known), 50) or 'no handlers'}."
        f"{question} {remedy}"
    )


def check_option_names(
    what: str, given: Collection[str], known: Collection[str], instead: Mapping[str, str]
) -> None:
    """Raises TypeError for the first name that is not known, as Python does for a keyword argument."""
    for name in given:
        if name not in known:
            hint = instead.get(name) or did_you_mean(name, known) or f"there are {', '.join(sorted(known))}"
            raise TypeError(f"{what}: {name} is no option; {hint}")


def either[T](name: str, value: T, old_name: str, old_value: T) -> tuple[str, T]:
    """For an option with two names: returns the name that the caller used, for error messages, and the value.
    Raises InvalidTask if both were given."""
    if old_value is None:
        return name, value
    if value is not None:
        raise InvalidTask(old_name, f"is the older name of {name}: give only {name}")
    return old_name, old_value


def missing_attribute(thing: object, name: str, instead: Mapping[str, str]) -> object:
    """The body of a ``__getattr__``: raises AttributeError, with a hint if there is one for this name."""
    if name in instead:
        # Without name=None, Python would add a suggestion of its own, such as "delayed" for "delay".
        raise AttributeError(f"{thing!r} has no {name}: {instead[name]}", name=None)
    return object.__getattribute__(thing, name)
