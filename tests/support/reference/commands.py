"""A section for each command. It reads typer's objects, because the printed help depends on the terminal."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from functools import cache
from typing import Any

import typer.main

from oncekeeper.cli.options import seconds
from oncekeeper.cli.program import build
from tests.support.reference.text import blocks, codes, line, table

COMMON = ("--json", "--cluster")
"""The page explains the options with these names once, for all commands."""


@cache
def commands() -> dict[tuple[str, ...], Any]:
    """Returns all commands by their words, also the hidden ones."""

    def walk(command: Any, words: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
        inner = getattr(command, "commands", None)
        if inner is None or command.invoke_without_command:
            yield words, command
        for name, each in (inner or {}).items():
            each.hidden = each.hidden or command.hidden
            yield from walk(each, (*words, name))

    return dict(walk(typer.main.get_command(build()), ()))


def markdown(*names: str) -> str:
    """``names``: commands, or groups of commands, in the order in which they are shown."""
    return blocks(
        *(
            _section(words, command)
            for name in names
            for words, command in commands().items()
            if words[0] == name and not command.hidden
        )
    )


def _section(words: tuple[str, ...], command: Any) -> str:
    shown = [each for each in command.params if not each.hidden]
    own = [each for each in shown if set(each.opts).isdisjoint(COMMON)]
    usage = [_argument(each) for each in own if _is_argument(each)]
    usage += [f"{each.opts[0]} {_value(each)}" for each in own if each.required and not _is_argument(each)]
    usage += ["[OPTIONS]"] if any(not each.required and not _is_argument(each) for each in own) else []
    usage += ["[--dir DIR]" for each in shown if each.opts == ["--dir", "--cluster"]]
    rows = [(_name(each), _about(each)) for each in own if not _is_argument(each) or each.help]
    return blocks(
        f"### {' '.join(words)}",
        f"`{' '.join(['oncekeeper', *words, *usage])}`",
        *map(line, command.help.split("\n\n")),
        table(("argument or option", "meaning"), rows) if rows else "",
    )


def _is_argument(parameter: Any) -> bool:
    return parameter.param_type_name == "argument"


def _argument(parameter: Any) -> str:
    name = parameter.metavar or parameter.name.upper()
    name = name.strip("[].…" if name.startswith("[") else ".…") + ("…" if parameter.nargs == -1 else "")
    return name if parameter.required else f"[{name}]"


def _name(parameter: Any) -> str:
    if _is_argument(parameter):
        return f"`{_argument(parameter) if parameter.required else _argument(parameter)[1:-1]}`"
    if parameter.is_flag:
        return codes([*parameter.opts, *parameter.secondary_opts])
    return codes([f"{parameter.opts[0]} {_value(parameter)}", *parameter.opts[1:]])


def _value(option: Any) -> str:
    """Returns the word that stands for the value of an option."""
    if option.metavar:
        return option.metavar
    kind = option.type_descriptor
    if kind.parameter_info.parser is seconds:
        return "DURATION"
    if kind.item_type is int:
        return "N"
    return "PATH" if kind.is_path else option.opts[0].lstrip("-").upper().replace("-", "_")


def choices_of(parameter: Any) -> list[str]:
    return [getattr(each, "value", each) for each in parameter.type_descriptor.choices or ()]


def _about(parameter: Any) -> str:
    sentences = [line(parameter.help or "")]
    if choices := choices_of(parameter):
        sentences.append(f"One of {codes(choices)}.")
    if default := _default(parameter):
        sentences.append(f"Default: {default}.")
    return " ".join(filter(None, sentences))


def _default(parameter: Any) -> str:
    value = parameter.default
    if isinstance(parameter.show_default, str):
        return parameter.show_default
    if value is None or value is False or value == "":
        return ""
    if value is True:
        return f"`{parameter.opts[0]}`"
    if isinstance(value, float):
        return f"`{value:g}s`" if _value(parameter) == "DURATION" else f"`{value:g}`"
    return f"`{value.value if isinstance(value, Enum) else value}`"
