"""Lists what programs can use of Oncekeeper, one fact a line, and tells which facts of a release no longer hold.

`python -m tests.support.surface > tests/data/surface/COMMIT.txt` writes the list of a release. A line is a subject,
and sometimes a tab and a value. Two kinds of values may change: what something ``needs`` may become less, and the
``bounds`` of a setting may become wider.
"""

from __future__ import annotations

import dataclasses
import inspect
import subprocess
import sys
import warnings
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import distribution
from pathlib import Path
from typing import get_overloads

import typer

from tests.support.reference.commands import choices_of

MODULES = {
    # Documented import paths, with their public names. None: those in ``__all__``.
    "oncekeeper": None,
    "oncekeeper.checks": None,
    "oncekeeper.cli.program": ["run"],
    "oncekeeper.tables": None,
    "oncekeeper.workflows": None,
    "oncekeeper.tracing": ["traced"],
    "oncekeeper.examples.traps": ["pause_if_told"],
    "oncekeeper.chaos.testing": None,
    "oncekeeper.chaos.invariants.check": ["judge"],
    "oncekeeper.chaos.recording.file": ["read", "write"],
}
OF_DJANGO = dict.fromkeys(("oncekeeper.django", "oncekeeper.django.backend", "oncekeeper.django.testing"))
"""These need Django's settings, which a process can have only once."""
NO_BOUND = 2**63


def python_facts(modules):
    for module_name, names in modules.items():
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)
            module = import_module(module_name)
            found = {name: getattr(module, name) for name in names or module.__all__ if hasattr(module, name)}
        for name, thing in found.items():
            yield from _thing(f"python {module_name}:{name}", thing)


def django_facts(modules):
    program = (
        "import django.conf; django.conf.settings.configure(); from tests.support.surface import *;"
        f"print(written(dict(python_facts({modules!r}))), end='')"
    )
    root = Path(__file__).parents[2]
    return (
        read(subprocess.check_output([sys.executable, "-c", program], cwd=root, text=True)) if modules else {}
    )


def _thing(subject, thing) -> Iterator[tuple[str, str]]:
    yield subject, ""
    if inspect.isclass(thing):
        if issubclass(thing, BaseException):
            yield from ((f"{subject} is a {base.__name__}", "") for base in thing.__mro__[1:-1])
        for name, member in _members(thing):
            yield from _thing(f"{subject}.{name}", member)
        if inspect.isfunction(thing.__init__):
            yield from _call(subject, thing.__init__)
    elif inspect.isfunction(thing):
        yield from _call(subject, thing)


def _members(kind):
    ours = [base for base in kind.__mro__ if base.__module__.startswith(("oncekeeper", "chaos"))]
    names = {name for base in ours for name in (*vars(base), *getattr(base, "__annotations__", ()))}
    special = {"__call__", "__enter__", "__iter__", "__len__", "__getitem__", "__await__"}
    return [(name, getattr(kind, name, None)) for name in names if name in special or name[0] != "_"]


def _call(subject, function):
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    needed = []
    for at, each in enumerate(parameters):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield f"{subject} takes {'*' if each.kind is each.VAR_POSITIONAL else '**'}", ""
            yield from ((f"{subject} takes {name}", "") for name in _unpacked(function, each))
            continue
        if each.kind is not each.KEYWORD_ONLY:
            yield f"{subject} takes at {at}", ""
        if each.kind is not each.POSITIONAL_ONLY:
            yield f"{subject} takes {each.name}", ""
        if each.kind is each.POSITIONAL_OR_KEYWORD:
            yield f"{subject} has {each.name} at", str(at)
        if each.default is each.empty:
            needed.append(each.name if each.kind is each.KEYWORD_ONLY else str(at))
    yield f"{subject} needs", " ".join(needed)
    yield f"{subject} is", "async" if inspect.iscoroutinefunction(function) else "sync"


def _unpacked(function, parameter):
    """Returns the names that ``**options: Unpack[SomeOptions]`` stands for, also in an overload."""
    if function.__qualname__ == "Client.send":  # it passes them on
        return inspect.signature(function.__globals__["Client"].store).parameters.keys() - {"self"}
    names = set()
    for each in (function, *get_overloads(function)):
        hint = str(each.__annotations__.get(parameter.name, ""))
        if hint.startswith("Unpack["):
            names |= set(vars(sys.modules[each.__module__])[hint[len("Unpack[") : -1]].__annotations__)
    return names


def command_facts(command, subject="command oncekeeper"):
    yield subject, ""
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for each in command.params:
        names = (
            [f"argument {arguments.index(each)}"] if each in arguments else each.opts + each.secondary_opts
        )
        for name in names:
            yield f"{subject} {name}", "flag" if getattr(each, "is_flag", False) else "value"
            if each.multiple or each.nargs == -1:
                yield f"{subject} {name} repeats", ""
            yield from ((f"{subject} {name} {word}", "") for word in choices_of(each))
    needed = [
        str(arguments.index(each)) if each in arguments else each.opts[0]
        for each in command.params
        if each.required
    ]
    yield f"{subject} needs", " ".join(needed)
    for name, below in getattr(command, "commands", {}).items():
        yield from command_facts(below, f"{subject} {name}")


def word_facts(scenarios, groups):
    """Yields the words that commands take, and that typer does not know."""
    yield from ((f"command oncekeeper chaos run {name}", "") for name in scenarios)
    yield from ((f"command oncekeeper bench --only {name}", "") for name in groups)


def setting_facts(settings):
    for name, rule in settings.items():
        low = -NO_BOUND if rule.low is None else rule.low
        high = NO_BOUND if rule.high is None else rule.high
        yield f"setting {name} bounds", f"{low} {high}"


def route_facts(document):
    def fields(schema, path, seen=()):
        """Yields the path of each field, and whether a request must have it."""
        if reference := schema.get("$ref"):
            if reference not in seen:
                named = document["components"]["schemas"][reference.rpartition("/")[2]]
                yield from fields(named, path, (*seen, reference))
            return
        for other in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())):
            yield from fields(other, path, seen)
        for key, mark in (("items", "[]"), ("additionalProperties", ".*")):
            if isinstance(schema.get(key), dict):
                yield from fields(schema[key], path + mark, seen)
        for name in schema.get("propertyNames", {}).get("enum", ()):
            yield f"{path}.{name}", False
        for name, below in schema.get("properties", {}).items():
            yield f"{path}.{name}", name in schema.get("required", ())
            yield from fields(below, f"{path}.{name}", seen)

    def of(part):
        return list(fields(part.get("content", {}).get("application/json", {}).get("schema", {}), ""))

    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            subject = f"route {method.upper()} {path}"
            taken = of(operation.get("requestBody", {}))
            yield subject, ""
            for each in operation.get("parameters", ()):
                yield f"{subject} takes {each['in']} {each['name']}", ""
            yield from ((f"{subject} takes {name}", "") for name, _ in taken)
            # A field inside of an optional one is needed only by those who use that.
            yield f"{subject} needs", " ".join(sorted({n for n, must in taken if must and n.count(".") == 1}))
            yield from ((f"{subject} answers {name}", "") for name, _ in of(operation["responses"]["200"]))


def plugin_facts(plugin):
    for name in dir(plugin):
        if name.startswith("oncekeeper_"):
            yield f"fixture {name}", ""
    for each in distribution("oncekeeper").entry_points:
        if each.group in ("console_scripts", "pytest11"):
            yield f"entry point {each.group} {each.name}", ""
    for extra in distribution("oncekeeper").metadata.get_all("Provides-Extra"):
        yield f"extra {extra}", ""


def surface(modules=MODULES | OF_DJANGO):
    from oncekeeper.chaos import pytest_plugin
    from oncekeeper.chaos.bench import run as bench
    from oncekeeper.chaos.scenarios import catalog
    from oncekeeper.cli.program import build
    from oncekeeper.node.cluster.settings import NodeConfig
    from oncekeeper.node.http.openapi import document
    from oncekeeper.node.http.routes import ROUTES
    from oncekeeper.node.telemetry.metrics import METRICS

    settings = {each.name: each.metadata["setting"] for each in dataclasses.fields(NodeConfig)}
    return dict(
        [
            *python_facts({name: modules[name] for name in modules.keys() - OF_DJANGO}),
            *django_facts({name: modules[name] for name in modules.keys() & OF_DJANGO}).items(),
            *command_facts(typer.main.get_command(build())),
            *word_facts([*catalog.CATALOG, *catalog.MERGED], [*bench.GROUPS, *bench.REPLACED]),
            *setting_facts(settings),
            *route_facts(document(ROUTES, "")),
            *((f"metric {name}", metric.kind) for name, metric in METRICS.items()),
            *(
                (f"metric {name} by {label}", "")
                for name, each in METRICS.items()
                for label in each.labels.split()
            ),
            *plugin_facts(pytest_plugin),
        ]
    )


def written(facts):
    return "".join(f"{subject}\t{value}".rstrip() + "\n" for subject, value in sorted(facts.items()))


def read(text):
    return dict(line.partition("\t")[::2] for line in text.splitlines())


def modules_in(facts):
    """Returns the names that a list has, by module."""
    modules = {}
    for subject in facts:
        if subject.startswith("python "):
            module, _, name = subject.split()[1].partition(":")
            modules.setdefault(module, set()).add(name.partition(".")[0])
    return modules


def breaks(released, today):
    """Yields a sentence for each fact of a release that is gone or narrower today."""
    for subject, value in released.items():
        if subject not in today:
            yield f"gone: {subject}"
        elif not _holds(subject, value, today[subject]):
            yield f"changed: {subject}: {value!r} is now {today[subject]!r}"


def _holds(subject, old, new):
    if subject.endswith(" needs"):
        return set(new.split()) <= set(old.split())
    if subject.endswith(" bounds"):
        old_low, old_high = map(int, old.split())
        low, high = map(int, new.split())
        return low <= old_low and old_high <= high
    return old == new


if __name__ == "__main__":
    print(written(surface()), end="")
