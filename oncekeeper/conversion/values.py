"""Encodes the values of arguments and results as JSON, and finds what that changes in them.

JSON has fewer types than Python, so the type hint decides what a value becomes on its way back. ``worst_change``
compares a value with what has arrived:

- Where the hint names a type, the value may be converted to it: a tuple to a list, a dict to a dataclass, a UUID to
  its text. That is no change, as long as the content is the same.
- Where the hint says nothing (``Any``, the values of a bare ``dict``), only plain JSON values arrive as they are.
"""

from __future__ import annotations

import dataclasses
import enum
import math
import re
from collections import UserString, deque
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from functools import lru_cache
from itertools import repeat
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect as kinds

from oncekeeper.conversion.hints import UNKNOWN_TO_MSGSPEC
from oncekeeper.conversion.pydantic_models import encode_model, fields_of, is_excluded, is_model, without_root

UNENCODABLE = (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError)
ANY = kinds.AnyType()

Kind = kinds.Type | None
"""What a hint says about one place in a value. None: it names a type that only pydantic understands."""

ATOMS = frozenset({type(None), bool, int, float, str})
_BYTES = (bytes, bytearray, memoryview)
_SETS = (set, frozenset)
_ARRAYS = (list, tuple, *_SETS)
_PLAIN_KINDS = frozenset({
    kinds.AnyType, kinds.BoolType, kinds.DictType, kinds.FloatType, kinds.IntType, kinds.ListType, kinds.NoneType,
    kinds.StrType, kinds.TupleType, kinds.UnionType, kinds.VarTupleType,
})  # fmt: skip
_ARRAY_KINDS = (kinds.CollectionType, kinds.TupleType, kinds.NamedTupleType)
_OBJECT_KINDS = (kinds.DictType, kinds.TypedDictType, kinds.DataclassType, kinds.StructType, kinds.CustomType)


class Harm(enum.IntEnum):
    """How bad a change is."""

    FORM = 1
    """All content arrives, but in another type."""
    REBUILT = 2
    """A class has changed a field when the object was built again, in a validator or in ``__post_init__``."""
    PART = 3
    """A part is missing."""
    WRONG = 4
    """Another value arrives."""


class Change(NamedTuple):
    harm: Harm
    rule: str


def _simpler(value: Any) -> Any:
    """Is called for each value that msgspec does not know."""
    if is_model(type(value)):
        return encode_model(value)
    if isinstance(value, str):
        return str.__str__(value)  # not str(value): for Django's SafeString, that returns the SafeString
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if _is_lazy_text(value):
        return str.__str__(str(value))
    raise TypeError(f"encoding objects of type {type(value).__name__} is unsupported")


def _is_lazy_text(value: object) -> bool:
    """Whether ``value`` stands for a text, like the lazy translations of Django, Flask-Babel and speaklater."""
    if any(each.__module__ == "django.utils.functional" for each in type(value).__mro__):
        # A lazy object has the methods of the type that it stands for.
        return hasattr(type(value), "casefold")
    return isinstance(value, UserString) or type(value).__name__.lstrip("_") == "LazyString"


encode_json = msgspec.json.Encoder(enc_hook=_simpler).encode


def json_form(value: Any) -> Any:
    """Returns ``value`` as dicts, lists, texts and numbers. NaN stays NaN."""
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_simpler)


def kinds_in(kind: kinds.Type) -> Iterator[kinds.Type]:
    """Yields ``kind`` and all kinds inside of it, each once, also if a class refers to itself."""
    seen = set()
    left = [kind]
    while left:
        if id(each := left.pop()) in seen:
            continue
        seen.add(id(each))
        yield each
        left += parts_of(each)
        left += [field.type for field in getattr(each, "fields", ())]


def parts_of(kind: object) -> list[kinds.Type]:
    """Returns the kinds directly inside of a container or a union."""
    parts = [getattr(kind, name, None) for name in ("item_type", "key_type", "value_type", "type")]
    parts += [*getattr(kind, "item_types", ()), *getattr(kind, "types", ())]
    return [part for part in parts if isinstance(part, kinds.Type)]


def is_exact(kind: kinds.Type) -> bool:
    """Whether equality proves that a value of this kind has arrived unchanged. Under ``Any`` that is not so: the
    member of an IntEnum is equal to the number that arrives in its place."""
    return not any(isinstance(each, kinds.AnyType) for each in kinds_in(kind))


def safe_types(kind: kinds.Type) -> frozenset[type]:
    """Returns types whose values need no comparison: they arrive whole, or do not fit the hint at all."""
    binary = (kinds.BytesType, kinds.ByteArrayType, kinds.MemoryViewType, kinds.CustomType)
    takes_bytes = any(isinstance(each, binary) for each in kinds_in(kind))
    return ATOMS - ({float, str} if takes_bytes else {float})


def are_equal(one: object, other: object) -> bool:
    try:
        return bool(one == other)
    except ArithmeticError, RecursionError:  # Decimal("sNaN") refuses to be compared
        return False


def keeps_plain(kind: kinds.Type) -> bool:
    """Whether each plain value (``is_plain``) that fits this hint arrives unchanged."""
    return all(
        type(each) in _PLAIN_KINDS
        and isinstance(getattr(each, "key_type", ANY), (kinds.AnyType, kinds.StrType))
        for each in kinds_in(kind)
    )


def is_plain(values: Iterable[Any]) -> bool:
    """Whether the values consist only of JSON's types."""
    left = list(values)
    for each in left:
        kind = type(each)
        if kind is dict:
            for key in each:
                if type(key) is not str:
                    return False
            left += each.values()
        elif kind is list:
            left += each
        elif kind not in ATOMS or (kind is float and not math.isfinite(each)):
            return False
    return True


class _Place(NamedTuple):
    given: Any
    arrived: Any
    kind: Kind
    path: str = ""  # the fields that lead here, for messages
    is_kept: bool = True  # False below a dict that became an object: its class may then convert as it likes


def worst_change(given: Any, arrived: Any, kind: kinds.Type) -> Change | None:
    """Returns the worst change between a value and what has arrived of it under the hint ``kind``."""
    if isinstance(_member(kind, arrived), kinds.AnyType) and is_plain([given]):
        return None
    worst = None
    left = [_Place(given, arrived, kind)]  # a list and no recursion, because values may be nested deeply
    while left:
        place = left.pop()
        for found in _changes_at(place):
            if isinstance(found, Change):
                if worst is None or found.harm > worst.harm:
                    worst = Change(found.harm, place.path + found.rule)
            elif not _is_same_atom(found.given, found.arrived):
                left.append(found)
    return worst


def _is_same_atom(given: object, arrived: object) -> bool:
    return type(given) is type(arrived) and type(given) in ATOMS and given == arrived


def _changes_at(place: _Place) -> Iterator[Change | _Place]:
    """Yields the changes at one place, and the places inside of it."""
    given = place.given
    arrived = place.arrived
    kind = _member(place.kind, arrived)
    if isinstance(kind, kinds.AnyType) and type(given) is not type(arrived) and not _is_simple(given):
        yield Change(
            Harm.FORM, f"{_an(given)} arrives as {_an(arrived)}, because no type hint names its type"
        )
    if is_model(type(arrived)) and (root := without_root(arrived)) is not arrived:
        arrived, kind = root, _kind_of(type(arrived).model_fields["root"].annotation)
    given, arrived = (list(each) if type(each) is deque else each for each in (without_root(given), arrived))
    if isinstance(given, enum.Enum) and not isinstance(arrived, enum.Enum):
        given = given.value
    if isinstance(given, msgspec.Struct) and isinstance(arrived, _ARRAYS):
        given = tuple(json_form(given))
    place = place._replace(given=given, arrived=arrived, kind=kind)
    if isinstance(given, _ARRAYS) and isinstance(arrived, _ARRAYS):
        yield from _items(place)
    elif isinstance(given, dict) and isinstance(arrived, dict) and not isinstance(kind, kinds.TypedDictType):
        yield from _entries(place)
    elif (here := fields_by_name(given)) is not None and (there := fields_by_name(arrived)) is not None:
        yield from _record(place, here, there)
    elif change := _leaf(place):
        yield change


def _is_simple(value: object) -> bool:
    """Whether ``value`` is a text or a number of another class, which is meant to arrive as the plain one."""
    return not isinstance(value, enum.Enum) and (isinstance(value, (str, int, float)) or _is_lazy_text(value))


def _an(value: object) -> str:
    return f"a value of type {type(value).__name__}"


def _member(kind: Kind, arrived: object) -> Kind:
    """Returns the member of a union that ``arrived`` belongs to. msgspec allows one array and one object in it."""
    if isinstance(kind, kinds.Metadata):
        return _member(kind.type, arrived)
    if not isinstance(kind, kinds.UnionType):
        return kind
    members = [_member(each, arrived) for each in kind.types]
    if ANY in members:
        return ANY
    wanted = _ARRAY_KINDS if isinstance(arrived, _ARRAYS) else _OBJECT_KINDS if type(arrived) is dict else ()
    own = (each for each in members if getattr(each, "cls", None) is type(arrived))
    return next(own, None) or next((each for each in members if isinstance(each, wanted)), kind)


def _inner(kind: Kind, name: str) -> Kind:
    return ANY if isinstance(kind, kinds.AnyType) else getattr(kind, name, None)


def _items(place: _Place) -> Iterator[Change | _Place]:
    given, arrived, kind, path, is_kept = place
    inner: Iterable[Kind] = repeat(_inner(kind, "item_type"))
    if isinstance(kind, kinds.TupleType):
        inner = kind.item_types
    elif isinstance(kind, kinds.NamedTupleType):
        inner = [field.type for field in kind.fields]
    if isinstance(arrived, _SETS):
        # A set has no order, so find each item by its JSON form. If that form has changed, compare with any other
        # item: it has the same fields.
        some = next((each for each in arrived if each is not None), None)
        by_form = {_form_of(each): each for each in arrived}
        arrived = [by_form.get(_form_of(each), some) for each in given]
        is_kept = False
    elif is_kept and len(given) > len(arrived):
        yield Change(Harm.REBUILT, f"{len(given)} items would arrive as {len(arrived)}")
    for here, there, each in zip(given, arrived, inner, strict=False):
        if not _is_same_atom(here, there):
            yield _Place(here, there, each, path, is_kept)


def _form_of(value: object) -> bytes:
    try:
        return encode_json(value)
    except UNENCODABLE:
        return repr(value).encode()  # a type that only pydantic can encode


def _entries(place: _Place) -> Iterator[Change | _Place]:
    given, arrived, kind, path, is_kept = place
    keys = _inner(kind, "key_type")
    values = _inner(kind, "value_type")
    if len(given) > len(arrived):
        yield Change(
            Harm.WRONG, f"{len(given)} keys would arrive as {len(arrived)}: some of them would be lost"
        )
        return
    is_in_order = not all(key in arrived for key in given)  # a key has changed, but not its place
    for (key, value), key_there in zip(given.items(), arrived if is_in_order else given, strict=False):
        if isinstance(key, (int, float)) and isinstance(key_there, str):
            # No refusal: a handler that passes the value on as JSON gets the same result as in a direct call.
            why = (
                "as its type hint says"
                if isinstance(keys, kinds.StrType)
                else "because no type hint names its type"
            )
            yield Change(Harm.FORM, f"the key {key!r} arrives as a text, {why}")
        elif type(key) is not str or type(key_there) is not str:
            yield _Place(key, key_there, keys, path, is_kept)
        yield _Place(value, arrived[key_there], values, path, is_kept)


def fields_by_name(value: Any) -> Mapping[Any, Any] | None:
    """Returns the fields of a dict or an object by their names in JSON; None for any other value."""
    if isinstance(value, dict):
        return value
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        names = zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True)
        tag = {config.tag_field: config.tag} if config.tag_field else {}
        return tag | {outside: getattr(value, name) for outside, name in names}
    if is_model(type(value)):
        return fields_of(value)
    declared = dataclasses.fields(value) if dataclasses.is_dataclass(value) else None
    if (declared := getattr(type(value), "__attrs_attrs__", declared)) is None:
        return None
    return {each.name: getattr(value, each.name, msgspec.UNSET) for each in declared}


def _record(place: _Place, here: Mapping[Any, Any], there: Mapping[Any, Any]) -> Iterator[Change | _Place]:
    given, arrived, kind, path, is_kept = place
    are_models = is_model(type(given)) and is_model(type(arrived))
    if type(given) is not type(arrived):
        is_kept = False
        if isinstance(given, type(arrived)) and not isinstance(given, dict):
            yield Change(Harm.FORM, f"{_an(given)} arrives as {_an(arrived)}, the type that is declared")
    if not here.keys() <= there.keys():
        sent = json_form(given)
        for name in type(given).model_fields if are_models else ():
            if name not in there:
                yield Change(Harm.PART, f"{name} would be lost: {type(arrived).__name__} has no such field")
        for name in sent if isinstance(sent, dict) else ():
            if name not in there:
                rule = "would be lost: the type that the handler declares has no such field"
                yield Change(Harm.PART, f"{name} {rule}")
    inner = _field_kinds(kind, arrived)
    for name, value in here.items():
        if name not in there or _is_same_atom(value, there[name]):
            continue
        if are_models and is_excluded(given, name) and not are_equal(value, there[name]):
            yield Change(Harm.PART, f"{name} would be lost: the model excludes it from its JSON form")
        else:
            each = ANY if isinstance(kind, kinds.AnyType) else inner.get(name, _inner(kind, "value_type"))
            yield _Place(value, there[name], each, f"{path}{name}: " if are_models else path, is_kept)
    if are_models and is_kept and not are_equal(given.__pydantic_private__, arrived.__pydantic_private__):
        yield Change(Harm.FORM, f"the private attributes of {type(given).__name__} do not arrive")


def _field_kinds(kind: Kind, arrived: Any) -> Mapping[str, Kind]:
    if is_model(type(arrived)):
        declared = {name: _kind_of(each.annotation) for name, each in type(arrived).model_fields.items()}
        return dict.fromkeys(arrived.model_extra or (), ANY) | declared
    return {field.encode_name: field.type for field in getattr(kind, "fields", ())}


def _kind_of(hint: Any) -> Kind:
    try:
        return _type_info(hint)
    except UNKNOWN_TO_MSGSPEC:
        return None


_type_info = lru_cache(maxsize=1024)(kinds.type_info)


def _leaf(place: _Place) -> Change | None:
    given, arrived, kind, _, is_kept = place
    if isinstance(given, float) and not math.isfinite(given):
        if repr(float(given)) == repr(arrived):
            return None
        return Change(Harm.WRONG, f"{given} has no JSON form: it would arrive as {arrived!r}")
    if are_equal(given, arrived):
        return None
    if hasattr(given, "get_secret_value"):
        if not hasattr(arrived, "get_secret_value") and not re.fullmatch(r"(b?')?\*+'?", str(arrived)):
            return None  # its model has a serializer that writes the secret itself
        return Change(Harm.WRONG, "a secret would arrive as asterisks: tasks are stored as plain text")
    if isinstance(given, _BYTES) and not isinstance(kind, kinds.AnyType):
        if isinstance(arrived, str) and arrived.encode() == given:
            return None  # pydantic reads and writes bytes as UTF-8
        if not isinstance(arrived, _BYTES):
            return Change(Harm.WRONG, f"expected {type(arrived).__name__}, got bytes: decode them first")
        if not is_kept:
            return Change(Harm.WRONG, "other bytes would arrive: give the model itself")
    elif isinstance(arrived, _BYTES):
        if isinstance(given, str) and given.encode() == arrived:
            return None
        return Change(Harm.WRONG, f"expected bytes, got {type(given).__name__}: it would be read as base64")
    if type(given) is not type(arrived):
        is_unknown = kind is None and is_kept and not _is_simple(given)
        return Change(Harm.FORM, f"{_an(given)} arrives as {_an(arrived)}") if is_unknown else None
    if not is_kept or repr(given) == repr(arrived) or _is_same_time(given, arrived):  # repr: Decimal("NaN")
        return None
    return Change(Harm.REBUILT, f"{_an(given)} would arrive as another one")


def _is_same_time(given: object, arrived: Any) -> bool:
    """``==`` is always False for two zones if the time is in an hour that the clock repeats or skips."""
    if not isinstance(given, datetime) or given.utcoffset() is None or arrived.utcoffset() is None:
        return False
    return not given - arrived
