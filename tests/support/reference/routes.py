"""A section for each route of a node, from the OpenAPI document that the node serves."""

from __future__ import annotations

from functools import cache
from typing import Any

from oncekeeper.connection.discovery import ROLES
from oncekeeper.node.http.openapi import document
from oncekeeper.node.http.requests import HEALTH, Route
from oncekeeper.node.http.routes import ROUTES
from tests.support.reference.text import blocks, codes, line


@cache
def _document() -> dict[str, Any]:
    return document(ROUTES, "")


def markdown(*names: str) -> str:
    """``names``: the parts of paths that follow ``/v1/``, in the order in which their routes are shown."""
    return blocks(
        *(_section(route) for name in names for route in ROUTES if route.path.split("/")[2] == name)
    )


def _section(route: Route) -> str:
    operation = _document()["paths"][route.path][route.method.lower()]
    about = operation["description"].partition("Roles: ")[0]
    facts = {
        "Roles": _roles(route),
        "Query": codes(each["name"] for each in operation["parameters"] if each["in"] == "query"),
        "Body": _fields(operation.get("requestBody", {}), marks_required=True),
        "Answer": _fields(operation["responses"]["200"]),
        "Errors": ", ".join(map(str, route.errors)),
    }
    return blocks(
        f"### `{route.method} {route.path}`",
        line(f"{operation['summary']}. {about}"),
        "\n".join(f"- {name}: {text}" for name, text in facts.items() if text),
    )


def _roles(route: Route) -> str:
    if route.path == HEALTH:
        return ""
    return ", ".join([*(role for role, may in ROLES.items() if set(may) & set(route.may.split())), "admin"])


def _fields(part: dict[str, Any], marks_required: bool = False) -> str:
    """Returns the outermost fields of a body or an answer. Of several forms the first is the usual one."""
    schema = part.get("content", {}).get("application/json", {}).get("schema", {})
    schema = schema.get("anyOf", [schema])[0]
    before = "an array of objects with " if "items" in schema else ""
    schema = schema.get("items", schema)
    if "$ref" in schema:
        schema = _document()["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    required = schema.get("required", ()) if marks_required else ()
    return before + ", ".join(
        f"**`{name}`**" if name in required else f"`{name}`" for name in schema.get("properties", ())
    )
