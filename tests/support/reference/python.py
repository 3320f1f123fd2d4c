"""A section for each public name of the library.

Signatures and docstrings are read from the source, because each version of Python prints annotations in its
own way, and because the docstrings of attributes do not exist at run time.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
import sys
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pkgutil import resolve_name
from typing import Any

from tests.support.reference.text import blocks, codes, line

Function = ast.FunctionDef | ast.AsyncFunctionDef
LINE_MAX = 90
PLUMBING = {
    "App": "use wall_ms",
    "Client": "after_fork_in_parent before_fork begin_in_child has_marks put_owned put_submits put_together send "
    "store wake wall_ms with_log",
    "Endpoint": "kind recording took_effect verify",
    "JavaClass": "check kind load recording run took_effect verify",
    "NativeLibrary": "check kind load recording run took_effect verify",
    "FileCheck": "path recording took_effect verify",
    "HttpCheck": "recording took_effect url verify",
}
"""Members that other parts of Oncekeeper call. The page only names them."""
NOT_CONSTRUCTED = {"Task", "Handle", "Handles"}
"""Programs get these objects from other calls, so the page leaves out their constructors."""
# Docstrings explain parameters in running text, as in "``key``: an idempotency key."
PARAMETER = r"``\w+``(?:(?:,| and) ``\w+``)*: "
ITEM_BEGINS = re.compile(rf"(?<=[.)]) (?={PARAMETER}|Raises )")


def markdown(*names: str) -> str:
    """``names``: as they follow ``oncekeeper.``, in the order in which they are shown."""
    return blocks(*map(_section, names))


def _section(name: str) -> str:
    thing = resolve_name(f"oncekeeper.{name}")
    short = name.rpartition(".")[2]
    heading = f"### {name if name.startswith(('checks.', 'tables.')) else short}"
    if inspect.isclass(thing):
        return blocks(heading, _class(short, thing))
    module = inspect.unwrap(thing).__module__
    return blocks(heading, _function(short, _definition(module, thing.__name__), module))


def _class(name: str, kind: type) -> str:
    members = dict(_members(kind))
    parts = [_prose(ast.get_docstring(_definition(kind.__module__, kind.__name__)))]
    if "__init__" in members and name not in NOT_CONSTRUCTED:
        node, module, _ = members["__init__"]
        parts = [_signature(name, node, module), *parts, _prose(ast.get_docstring(node))]
    plumbing = [each for each in PLUMBING.get(kind.__name__, "").split() if each in members]
    attributes = []
    methods = []
    for member, (node, module, about) in members.items():
        if member in plumbing or (member.startswith("_") and member != "__call__"):
            continue
        if isinstance(node, ast.AnnAssign):
            attributes.append(_attribute(member, node.annotation, about))
        elif "property" in map(ast.unparse, node.decorator_list):
            attributes.append(_attribute(member, node.returns, ast.get_docstring(node)))
        else:
            methods += [f"#### `{name}.{member}`", _function(member, node, module)]
    if attributes:
        parts += ["Attributes:", "\n".join(attributes)]
    if plumbing:
        parts.append(f"Oncekeeper itself uses {codes(plumbing)}. Programs rarely need them.")
    return blocks(*parts, *methods)


def _members(kind: type) -> Iterator[tuple[str, tuple[Any, str, str]]]:
    """Yields the name of each member with its definition, its module and, for a field, its docstring. A later one
    overrides an earlier one of the same name."""
    for base in reversed(kind.__mro__):
        if not base.__module__.startswith("oncekeeper."):
            continue
        for node, following in pairwise([*_definition(base.__module__, base.__name__).body, None]):
            if isinstance(node, Function):
                yield node.name, (node, base.__module__, "")
            elif isinstance(node, ast.AnnAssign):
                about = following.value.value if isinstance(following, ast.Expr) else ""
                yield node.target.id, (node, base.__module__, about)


def _attribute(name: str, annotation: ast.expr, about: str | None) -> str:
    return f"- `{name}: {ast.unparse(annotation)}`" + (f" – {line(about)}" if about else "")


def _function(name: str, node: Function, module: str) -> str:
    about = ast.get_docstring(node)
    if not about and name.endswith("_async"):
        about = f"Like ``{name.removesuffix('_async')}``, without blocking the event loop."
    for constant, value in vars(sys.modules[module]).items():
        if about and constant.endswith("_MAX") and isinstance(value, int):
            about = re.sub(rf"\b{constant}\b", f"{value:,}", about)
    return blocks(_signature(name, node, module), _prose(about))


def _signature(name: str, node: Function, module: str) -> str:
    given = node.args
    positional = [*given.posonlyargs, *given.args]
    defaults = [None] * (len(positional) - len(given.defaults)) + given.defaults
    shown = [_parameter(*each, module) for each in zip(positional, defaults, strict=True)]
    shown = [each for each in shown if each != "self"]
    named = [_parameter(*each, module) for each in zip(given.kwonlyargs, given.kw_defaults, strict=True)]
    options = _options(given.kwarg, node, module)
    if given.vararg:
        shown.append(f"*{given.vararg.arg}")
    elif named or options:
        shown.append("*")
    shown += [*named, *options, *([f"**{given.kwarg.arg}"] if given.kwarg and not options else [])]
    begin = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}def {name}("
    end = f") -> {ast.unparse(node.returns)}: ..."
    if node.name == "__init__":
        begin = f"class {name}:\n    def __init__("
        end = "): ..."
        shown.insert(0, "self")
    text = begin + ", ".join(shown) + end
    if len(text.splitlines()[-1]) > LINE_MAX:
        indent = "    " * begin.count("\n")
        text = "\n".join([begin, *(f"{indent}    {each}," for each in shown), indent + end])
    text = re.sub(r"Literal\[.*?\]", lambda found: found[0].replace("'", '"'), text)  # as ruff formats it
    return f"```python\n{text}\n```"


def _parameter(parameter: ast.arg, default: ast.expr | None, module: str) -> str:
    text = parameter.arg + (f": {ast.unparse(parameter.annotation)}" if parameter.annotation else "")
    if default is None:
        return text
    if not isinstance(default, ast.Name | ast.Constant):
        return f"{text} = {ast.unparse(default)}"
    value = (
        default.value if isinstance(default, ast.Constant) else vars(sys.modules[module]).get(default.id, ...)
    )
    if isinstance(value, str):
        return (
            f"{text} = {json.dumps(value)}"  # in double quotes, because ruff also formats the code in pages
        )
    return f"{text} = {value if isinstance(value, int | float | None) else '...'}"


def _options(parameter: ast.arg | None, node: Function, module: str) -> list[str]:
    """Returns the keyword parameters that ``**options: Unpack[SomeOptions]`` stands for, also in an overload."""
    if parameter is None:
        return []
    for each in _overloads(node, module):
        hint = each.args.kwarg and each.args.kwarg.annotation
        if isinstance(hint, ast.Subscript) and ast.unparse(hint.value) == "Unpack":
            return list(_keys(module, hint.slice.id))
    return []


def _overloads(node: Function, module: str) -> list[Function]:
    classes = [each for each in _tree(module).body if isinstance(each, ast.ClassDef) and node in each.body]
    return [each for kind in classes for each in kind.body if getattr(each, "name", "") == node.name] or [
        node
    ]


def _keys(module: str, name: str) -> Iterator[str]:
    """Yields the keys of a TypedDict as parameters. At run time it has forgotten its bases."""
    module = vars(sys.modules[module])[name].__module__
    node = _definition(module, name)
    for base in node.bases:
        if base.id != "TypedDict":
            yield from _keys(module, base.id)
    yield from (f"{ast.unparse(each)} = ..." for each in node.body if isinstance(each, ast.AnnAssign))


def _prose(docstring: str | None) -> str:
    """Returns a docstring as Markdown, in which each parameter that it explains is an item of a list."""
    pieces = [
        piece
        for paragraph in re.split(r"\n\n|\n(?=- )", docstring or "")
        for piece in ITEM_BEGINS.split(" ".join(paragraph.split()))
    ]
    text = blocks(*(line(f"- {each}" if re.match(PARAMETER, each) else each) for each in pieces))
    return re.sub(r"(?m)^(- .*\n)\n(?=- )", r"\1", text)


def _definition(module: str, name: str) -> Any:
    """Returns the syntax tree of a class or function; of a function with overloads, that of the implementation."""
    return [node for node in _tree(module).body if getattr(node, "name", "") == name][-1]


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))
