"""Finds where the arguments that ``per`` names are in a task's body, and what their defaults are.

Logs and nodes read a value from the JSON of a body, and know no types. So a name is accepted only if equal values
always look the same there.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from inspect import Parameter
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect as kinds

from oncekeeper.conversion import parameters
from oncekeeper.conversion.hints import UNKNOWN_TO_MSGSPEC
from oncekeeper.conversion.pydantic_models import is_model
from oncekeeper.conversion.values import UNENCODABLE, encode_json
from oncekeeper.dedup.value_rules import ALL_ARGUMENTS
from oncekeeper.message.value_forms import DECIMAL, EACH, TIME, usual
from oncekeeper.message.value_keys import FORMS, OTHER_NAMES, default_digest

_VALUES = (
    *(kinds.StrType, kinds.IntType, kinds.BoolType, kinds.UUIDType, kinds.EnumType, kinds.LiteralType),
    *(kinds.DateType, kinds.BytesType, kinds.NoneType, kinds.AnyType),
)
_SPELLED = (kinds.FloatType, kinds.DecimalType, kinds.DateTimeType, kinds.TimeType, kinds.TimeDeltaType)
_RECORDS = (kinds.StructType, kinds.DataclassType, kinds.TypedDictType, kinds.NamedTupleType)
_TAKE = "a text, a whole number, a UUID, an enum or a date"


class ValueField(NamedTuple):
    path: str
    """As ``ValueRule.per`` has it."""
    default: object
    """The JSON value that the handler gets if the body lacks the field."""


class _Step(NamedTuple):
    key: str  # in JSON
    kind: kinds.Type
    default: object = None


def named_parameters(function: Callable[..., Any]) -> dict[str, Parameter]:
    found = parameters.signature_of(function).parameters
    return {name: each for name, each in found.items() if each.kind not in parameters.VARIADIC}


def check_parameter(name: str, function: Callable[..., Any]) -> None:
    """Raises ValueError unless ``name`` begins with a parameter. It needs no type hints."""
    top = name.partition(".")[0]
    known = named_parameters(function)
    if top not in known:
        remedy = f"name one of {', '.join(known)}" if known else "give it one"
        raise ValueError(f"per={name!r}: the function has no parameter {top}: {remedy}")


def value_field(name: str, function: Callable[..., Any], hints: Mapping[str, Any]) -> ValueField:
    """``name``: a parameter, or a field of one. Raises ValueError if it cannot be a value."""
    top, *inner = name.split(".")
    default = named_parameters(function)[top].default
    hint = parameters.without_sentinel(hints.get(top, Any), default)
    try:
        if parameters.without_json_form(hint):
            raise ValueError(f"{top} is not stored with the task: name a parameter that is {_TAKE}")
        steps = [_Step(top, kinds.type_info(hint), _plain(default))]
        for at, field in enumerate(inner, 1):
            outer = ".".join(name.split(".")[:at])
            if steps[-1].default not in (None, {}, []):
                raise ValueError(f"{outer} has a default with fields of its own: remove it, or make it None")
            steps.append(_into(steps[-1].kind, field, outer))
        for kind in _members(steps[-1].kind):
            _check_value(kind, name)
    except ValueError as error:
        raise ValueError(f"per={name!r}: {error}") from None
    return ValueField(".".join(step.key for step in steps), steps[-1].default)


def forms_of(function: Callable[..., Any], hints: Mapping[str, Any]) -> dict[str, object]:
    """Returns the forms (oncekeeper/message/value_forms.py) of the parameters that need one."""
    forms: dict[str, object] = {}
    for name, each in parameters.signature_of(function).parameters.items():
        hint = parameters.without_sentinel(hints.get(name, Any), each.default)
        if not parameters.without_json_form(hint) and (form := _form(_kind_of(hint), ())):
            is_rest = each.kind is Parameter.VAR_POSITIONAL
            forms[EACH if each.kind is Parameter.VAR_KEYWORD else name] = {EACH: form} if is_rest else form
    if EACH in forms:  # the form of **kwargs is not that of the named parameters
        forms = dict.fromkeys(named_parameters(function), "") | forms
    return forms


def _form(kind: kinds.Type, outer: tuple[object, ...]) -> object:
    """``outer``: the classes that contain this one. Where a class contains itself, only its first level counts."""
    kind, *others = [each for each in _members(kind) if not isinstance(each, kinds.NoneType)] or [kind]
    cls: Any = getattr(kind, "cls", None)
    inner: dict[str, kinds.Type] = {}
    if others or (cls is not None and cls in outer):
        return ""
    if isinstance(kind, kinds.DateTimeType | kinds.DecimalType):
        return TIME if isinstance(kind, kinds.DateTimeType) else DECIMAL
    if isinstance(kind, kinds.SetType | kinds.FrozenSetType):
        return [_form(kind.item_type, outer)]
    if isinstance(kind, kinds.ListType | kinds.VarTupleType):
        inner = {EACH: kind.item_type}
    elif isinstance(kind, kinds.DictType):
        inner = {EACH: kind.value_type}
    elif isinstance(kind, kinds.TupleType):
        inner = {str(at): each for at, each in enumerate(kind.item_types)}
    elif isinstance(kind, _RECORDS):
        inner = {_key_of(kind, at): each.type for at, each in enumerate(kind.fields)}
    elif is_model(cls or object):
        for name, field in cls.model_fields.items():
            inner |= dict.fromkeys(filter(None, (name, field.alias)), _kind_of(field.annotation))
    return {name: form for name, each in inner.items() if (form := _form(each, (*outer, cls)))} or ""


def default_digests(function: Callable[..., Any], forms: Mapping[str, object]) -> dict[str, object]:
    """Returns the defaults of all parameters and their forms, as a rule for all arguments has them. None is left
    out where possible. A sentinel gets "", so that no argument counts as equal to it."""
    found = parameters.signature_of(function).parameters.values()
    takes_others = any(each.kind is Parameter.VAR_KEYWORD for each in found)
    digests: dict[str, object] = {OTHER_NAMES: ""} if takes_others else {}
    for each in found:
        if each.default is not Parameter.empty and (each.default is not None or takes_others):
            plain = usual(_plain(each.default), forms.get(each.name, ""))
            digests[each.name] = default_digest(plain) if plain is not None or each.default is None else ""
    return digests | {FORMS: forms} if forms else digests


def call_text(function: Callable[..., Any], per: str) -> str:
    """Returns ``ValueRule.call``. It leaves out the names that ``per`` does not need, because messages carry it."""
    known = named_parameters(function)
    needed = known.keys() if per == ALL_ARGUMENTS else {name.partition(".")[0] for name in per.split(",")}
    positional = [name for name, each in known.items() if each.kind in parameters.POSITIONAL]
    by_name_only = [name for name in known if name in needed and name not in positional]
    placed = ",".join(name if name in needed else "" for name in positional).rstrip(",")
    return f"{placed};{','.join(by_name_only)}"


def _plain(default: object) -> object:
    """Returns a default as a body would have it. None if there is none, or if no body can have it."""
    try:
        return msgspec.json.decode(encode_json(default))
    except UNENCODABLE:
        return None


def _members(kind: kinds.Type) -> list[kinds.Type]:
    if isinstance(kind, kinds.Metadata):
        return _members(kind.type)
    if isinstance(kind, kinds.UnionType):
        return [member for each in kind.types for member in _members(each)]
    if isinstance(kind, kinds.CustomType) and getattr(kind.cls, "__pydantic_root_model__", False):
        return _members(_kind_of(kind.cls.model_fields["root"].annotation))  # type: ignore[attr-defined]
    return [kind]


def _kind_of(hint: Any) -> kinds.Type:
    try:
        return kinds.type_info(hint)
    except UNKNOWN_TO_MSGSPEC:  # only pydantic understands it, such as a union of models
        return kinds.AnyType()


def _check_value(kind: kinds.Type, name: str) -> None:
    cls = getattr(kind, "cls", None)
    if isinstance(kind, _VALUES):
        return
    if isinstance(kind, _RECORDS) or is_model(cls or object):
        raise ValueError(
            f"a whole {getattr(cls, '__name__', '')} cannot be a value: name one of its fields: {name}.FIELD"
        )
    if isinstance(kind, kinds.CustomType):
        return  # a type of pydantic, such as EmailStr
    what = type(kind).__name__.removesuffix("Type").removeprefix("Var").lower()
    why = ", because equal ones can be written in different ways" if isinstance(kind, _SPELLED) else ""
    raise ValueError(f"a {what} cannot be a value{why}: name {_TAKE}")


def _into(kind: kinds.Type, field: str, outer: str) -> _Step:
    members = [each for each in _members(kind) if not isinstance(each, kinds.NoneType)] or [kind]
    steps = [_field_of(each, field, outer) for each in members]
    if any((each.key, each.default) != (steps[0].key, steps[0].default) for each in steps):
        raise ValueError(f"the types of {outer} must have the same name and default for {field}")
    if not re.fullmatch(r"\w+(\|\w+)*", steps[0].key):
        raise ValueError(f"{field} is called {steps[0].key!r} in JSON: use only letters, digits and _ there")
    return steps[0]._replace(kind=kinds.UnionType(tuple(each.kind for each in steps)))


def _field_of(kind: kinds.Type, field: str, outer: str) -> _Step:
    known: list[str] = []
    if isinstance(kind, kinds.AnyType):
        return _Step(field, kind)
    if isinstance(kind, kinds.DictType):
        return _Step(field, kind.value_type)
    if isinstance(kind, (kinds.ListType, kinds.VarTupleType)) and field.isdecimal():
        return _Step(field, kind.item_type)
    if isinstance(kind, kinds.TupleType):
        if field in (known := [str(at) for at in range(len(kind.item_types))]):
            return _Step(field, kind.item_types[int(field)])
    elif isinstance(kind, _RECORDS):
        if field in (known := [each.name for each in kind.fields]):
            found = kind.fields[at := known.index(field)]
            _check_fixed(field, found.default_factory is not msgspec.NODEFAULT)
            return _Step(_key_of(kind, at), found.type, _plain(found.default))
    elif is_model(model := getattr(kind, "cls", object)):
        known = [*model.model_fields]  # type: ignore[union-attr]
        if field in known:
            return _model_field(model, field)
    remedy = f"name one of {', '.join(known)}" if known else f"name {outer} itself"
    raise ValueError(f"{outer} has no field {field}: {remedy}")


def _key_of(record: Any, at: int) -> str:
    """Returns the name or the position that a field of a record has in JSON."""
    is_array = isinstance(record, kinds.NamedTupleType) or getattr(record, "array_like", False)
    return str(at + (getattr(record, "tag", None) is not None) if is_array else record.fields[at].encode_name)


def _check_fixed(field: str, has_factory: bool) -> None:
    if has_factory:
        raise ValueError(
            f"{field} has a default_factory, so the value of a body without it is not known: remove that, or pass "
            "the value as a parameter of its own"
        )


def _model_field(model: Any, name: str) -> _Step:
    """A body may have the field of a model of pydantic under its name, or under an alias. The alias goes first."""
    field = model.model_fields[name]
    _check_fixed(name, field.default_factory is not None)
    aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
    if field.exclude or not all(isinstance(each, str | None) for each in aliases):
        raise ValueError(
            f"{name} is excluded from JSON, or has an AliasPath: pass it as a parameter of its own"
        )
    key = "|".join(dict.fromkeys(filter(None, (*aliases, name))))
    return _Step(key, _kind_of(field.annotation), _plain(field.default))
