"""The OpenAPI 3.1 document, made from the table of routes, so that the two cannot disagree."""

from __future__ import annotations

import inspect
from functools import lru_cache
from types import UnionType
from typing import Any, get_args

import msgspec

from oncekeeper.node.http.requests import HEALTH, JSON, PATH, HandlerSignature, Route

_REASONS = {
    400: "Bad input: `error` names the field and the rule, `field` the field.",
    401: "The token is missing or wrong.",
    403: "The role of the token may not do this.",
    404: "There is no such thing.",
    409: "It is not in a state that allows this; `state` or `outcome` says which.",
    410: "It was deleted, because it is too old.",
    413: "Too much for one call.",
    503: "Surely not done (no quorum, or the node is stopping): try again, here or at another node.",
    504: "It may or may not have been done (`unknown: true`): asking again is safe.",
}
_ABOUT = """\
Every node serves the whole cluster: ask any one. Views that need all nodes are made of those that answered
within 1.5 s and name the others in `unreachable`. Times are ISO 8601 in UTC; `_ms` means milliseconds.

Send `Authorization: Bearer TOKEN`. The token comes from the file `secret` of the cluster's directory: 32 bytes of
BLAKE2b over it with the personalisation `oncekeeper-http`, in hexadecimal. This token may do everything (admin);
`oncekeeper token ROLE` prints tokens that may do less. Ids are text: decimal digits, or `k` and 32 hexadecimal
digits.

A task is waiting, delayed (its time has not come), running, suspect (in doubt: it may have run),
executed, dead (given up) or cancelled.
"""


class Error(msgspec.Struct):
    """What every refused request gets. All but the first two fields are there only if they say something."""

    error: str
    field: str | None
    unknown: bool = False
    outcome: str = ""
    state: str = ""


@lru_cache(maxsize=1)
def document(routes: tuple[Route, ...], version: str) -> dict[str, Any]:
    signatures = {route: HandlerSignature(route) for route in routes}
    bodies = {route: route.accepts or tuple(filter(None, [each.body])) for route, each in signatures.items()}
    # Some routes have another answer for other nodes, which ask with `local=1`.
    answers = {
        route: get_args(each.answer) if isinstance(each.answer, UnionType) else (each.answer,)
        for route, each in signatures.items()
    }
    groups = [*answers.values(), *bodies.values()]
    kinds = list(dict.fromkeys([Error, *(kind for group in groups for kind in group)]))
    schemas, components = msgspec.json.schema_components(
        kinds, schema_hook=_special, ref_template="#/components/schemas/{name}"
    )
    named = dict(zip(kinds, schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route, signature in signatures.items():
        operation = _operation(route, _any([named[kind] for kind in answers[route]]))
        operation["parameters"] = _parameters(signature)
        if taken := [named[kind] for kind in bodies[route]]:
            is_needed = any(each.required for kind in bodies[route] for each in msgspec.structs.fields(kind))
            operation["requestBody"] = {"required": is_needed, "content": _json(_any(taken))}
        paths.setdefault(route.path, {})[route.method.lower()] = operation
    return {
        "openapi": "3.1.0",
        "info": {"title": "Oncekeeper node", "version": version, "description": _ABOUT},
        "paths": paths,
        "security": [{"token": []}],
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": components,
        },
    }


def _any(schemas: list[dict[str, Any]]) -> dict[str, Any]:
    return schemas[0] if len(schemas) == 1 else {"anyOf": schemas}


def _special(kind: type) -> dict[str, Any]:
    return {"type": "string", "format": "date-time"}


def _parameters(signature: HandlerSignature) -> list[dict[str, Any]]:
    found = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "schema": {"type": "string", "pattern": f"^({PATH[name][0]})$"},
        }
        for name in signature.path
    ]
    _, components = msgspec.json.schema_components([signature.query], schema_hook=_special)
    for name, schema in components[signature.query.__name__]["properties"].items():
        found.append({"name": name, "in": "query", "required": False, "schema": schema})
    return found


def _operation(route: Route, answer: dict[str, Any]) -> dict[str, Any]:
    summary, _, about = (inspect.getdoc(route.handler) or route.name).partition("\n")
    content = {"text/plain": {"schema": answer}} if answer == {"type": "string"} else _json(answer)
    roles = () if route.path == HEALTH else (f"Roles: {', '.join([*route.may.split(), 'admin'])}.",)
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": summary,
        "description": " ".join([*about.split(), *roles]),
        "responses": {"200": {"description": summary, "content": content}},
    }
    for status in sorted({400, *route.errors, *(() if route.path == HEALTH else (401, 403))}):
        operation["responses"][str(status)] = {
            "description": _REASONS[status],
            "content": _json({"$ref": "#/components/schemas/Error"}),
        }
    if route.path == HEALTH:
        operation["security"] = []
    return operation


def _json(schema: dict[str, Any]) -> dict[str, Any]:
    return {JSON: {"schema": schema}}
