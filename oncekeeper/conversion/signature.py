"""Converts a handler's arguments to the JSON body of a task, and back.

The rule: a task gets what a direct call would get, or ``submit`` refuses and names the field.

A msgspec struct is made from the handler's signature. The submitter encodes the arguments and at once decodes them
with that struct. The worker decodes with the same code, so a body that passes here also passes there. The submitter
then compares what has arrived with what was given (oncekeeper/conversion/values.py).
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from inspect import Parameter
from itertools import chain, repeat
from typing import Any

import msgspec

from oncekeeper.conversion import parameters
from oncekeeper.conversion.calling import Arguments, Caller, Companion, mark_of, marked
from oncekeeper.conversion.parameters import VARIADIC
from oncekeeper.conversion.pydantic_models import decode_model
from oncekeeper.conversion.returns import Returns
from oncekeeper.conversion.tagged import is_loose, tag, untag
from oncekeeper.conversion.values import (
    ATOMS,
    UNENCODABLE,
    Change,
    Harm,
    are_equal,
    encode_json,
    is_exact,
    is_plain,
    keeps_plain,
    safe_types,
    worst_change,
)
from oncekeeper.conversion.warning_level import users_level
from oncekeeper.conversion.zones import lost_zone, may_have_times, zones_in
from oncekeeper.errors import InvalidHandler, InvalidTask
from oncekeeper.message.decoding_errors import UNDECODABLE, explain
from oncekeeper.message.envelope import BODY_BYTES_MAX
from oncekeeper.message.plain_types import describe
from oncekeeper.message.validation import check_body

__all__ = ["Arguments", "Signature", "encode_json"]

_OMITTED: Any = object()
_OTHERS = "**"  # stands for each name that only **kwargs takes
_STARS: dict[object, str] = {Parameter.VAR_POSITIONAL: "*", Parameter.VAR_KEYWORD: "**"}
_NUMBERS = (msgspec.inspect.BoolType, msgspec.inspect.IntType, msgspec.inspect.FloatType)
_decode_raw = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_exactly = msgspec.json.Decoder(float_hook=Decimal).decode


class _Given(dict[str, Any]):
    """Arguments by name, of which the first ``positional`` were given by position."""

    positional = 0


class Signature:
    """The parameters of one handler. Raises InvalidHandler if tasks cannot call the function.

    ``strict``: an argument that would arrive in another form is refused. Otherwise it gets one warning."""

    def __init__(
        self, name: str, function: Callable[..., Any], keep_types: bool = False, strict: bool = False
    ) -> None:
        self._name = name
        self._strict = strict
        hints = parameters.hints_of(name, function)
        declared = parameters.signature_of(function)
        # A handler in another language gets all arguments as JSON, the defaults too.
        is_foreign = hasattr(function, "foreign")
        if is_foreign and (keep_types or any(each.kind in VARIADIC for each in declared.parameters.values())):
            raise InvalidHandler(f"{name}: another program runs it, so no keep_types, *args or **kwargs")
        wrappers = None if is_foreign else parameters.wrappers_of(function)
        self.returns = Returns(name, hints.get("return", Any), keep_types, is_foreign)
        self._hints: dict[str, Any] = {}
        """The types of the arguments that a body may have, by their names there."""
        self._local: dict[str, str] = {}
        """The parameters that only their default or a decorator can fill, each with the reason."""
        taken = [
            each
            for each in declared.parameters.values()
            if self._declare(each, hints.get(each.name, Any), is_wrapped=wrappers is not None)
        ]
        self._signature = declared.replace(parameters=taken)
        self._listed = [_STARS.get(each.kind, "") + each.name for each in taken]
        named = {each.name for each in taken if parameters.is_copied(each.default)}
        copied = frozenset(named - parameters.bound_names(function))
        self._caller = Caller(taken, declared.parameters, wrappers, copied)

        self._kinds = {field: msgspec.inspect.type_info(hint) for field, hint in self._hints.items()}
        loose = {field for field, kind in self._kinds.items() if not is_foreign and is_loose(kind)}
        self._tagged = loose if keep_types else set()
        """The fields whose hints do not name all types. With ``keep_types``, their JSON names these itself."""
        self._could_be_tagged = loose - self._tagged
        self._fields = [each for each in taken if each.kind is not VARIADIC[1]]
        self._names = tuple(each for each in self._listed if not each.startswith("**"))
        self._is_fixed = not (self._tagged or any(each.kind in VARIADIC for each in taken))
        """Whether the struct has all arguments, as the handler gets them."""
        self._is_direct = self._is_fixed and wrappers is None
        """Whether a body is valid if it fits the struct, however its arguments were given."""
        self._positional = len(self._caller.positional)
        struct = self._struct = self._define()
        self._decode = msgspec.json.Decoder(struct, dec_hook=decode_model).decode
        many: Any = list[struct]  # type: ignore[valid-type]
        self._decode_many = msgspec.json.Decoder(many, dec_hook=decode_model).decode
        self._decode_other = msgspec.json.Decoder(self._stored_as(_OTHERS), dec_hook=decode_model).decode
        self._values = msgspec.structs.astuple

        every = msgspec.inspect.TupleType(tuple(self._kinds.values()))
        self._has_only_numbers = all(isinstance(kind, _NUMBERS) for kind in self._kinds.values())
        self._is_exact = is_exact(every)
        self._safe = safe_types(every)
        self._plain_fields = {field for field, kind in self._kinds.items() if keeps_plain(kind)}
        self._warned: set[str] = set()  # the fields for which a change has been warned of
        timed = {field for field, kind in self._kinds.items() if not is_foreign and may_have_times(kind)}
        self._timed = timed | self._tagged
        """The fields whose times may lose their zones. In other fields, a time arrives as a text."""
        self._bound_shape: tuple[object, ...] = ()
        """The number of positional arguments and the keywords of the last valid call. Most calls have the same."""

    def _declare(self, parameter: Parameter, hint: Any, is_wrapped: bool) -> bool:
        """Notes the type of a parameter. Returns False if only a decorator can give it a value."""
        name = parameter.name
        default = parameter.default
        parameters.check_rules(self._name, name, hint)
        hint = parameters.without_sentinel(hint, default)
        if rule := parameters.without_json_form(hint):
            has_value = is_wrapped or (default is not Parameter.empty and default is not None)
            if parameter.kind in VARIADIC or not has_value or not parameters.is_foreign_class(hint):
                raise InvalidHandler(f"{self._name}: {name}: {rule}")
            self._local[name] = rule
            return default is not Parameter.empty
        if parameter.kind is Parameter.VAR_POSITIONAL:
            name = "*" + name
            hint = tuple[hint, ...]
        self._hints[_OTHERS if parameter.kind is Parameter.VAR_KEYWORD else name] = hint
        return True

    def _stored_as(self, field: str) -> Any:
        if field in self._tagged:
            return Any
        return self._hints.get(field, msgspec.UnsetType if field in self._local else Any)

    def _define(self) -> type[msgspec.Struct]:
        fields: list[tuple[str, Any, Any]] = []
        for parameter, name in zip(self._fields, self._names, strict=True):
            if parameter.default is Parameter.empty and not self._may_be_omitted(parameter):
                field = msgspec.field()
            elif self._caller.wrappers or not self._is_fixed:
                field = msgspec.field(default=_OMITTED, name=name)
            elif isinstance(parameter.default, (str, int, float, bytes, tuple, frozenset, type(None))):
                field = msgspec.field(default=parameter.default)
            else:
                field = msgspec.field(default_factory=functools.partial(self._caller.default, name))
            fields.append((parameter.name, self._stored_as(name), field))
        # kw_only: a default may come before a field without one.
        is_closed = _OTHERS not in self._hints
        return msgspec.defstruct("Arguments", fields, kw_only=True, forbid_unknown_fields=is_closed)

    def _may_be_omitted(self, parameter: Parameter) -> bool:
        """Whether a call needs no value for a parameter without a default: *args, or what a decorator names."""
        wrappers = self._caller.wrappers
        is_named = wrappers is not None and parameter.name in wrappers.names
        return parameter.kind in VARIADIC or (is_named and parameter.annotation is Parameter.empty)

    # --- submitting -------------------------------------------------------------------------------------------

    def body_of(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        """Does ``bind`` and ``encode``. Most calls have only texts and whole numbers, and take a shorter way."""
        if self._is_direct and (not args or (len(args), *kwargs) == self._bound_shape):
            values = dict(zip(self._caller.positional, args), **kwargs) if args else kwargs  # noqa: B905
            if self._safe.issuperset(map(type, values.values())):
                try:
                    self._decode(body := encode_json(values))
                    if len(body) <= BODY_BYTES_MAX:
                        return body
                except Exception:  # noqa: BLE001 - ``encode`` raises it again, and names the argument
                    pass
        return self.encode(self.bind(args, kwargs))

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any], where: str = "") -> dict[str, Any]:
        """Returns the given arguments by name, as a call would bind them. Omitted ones stay omitted."""
        if not args:
            return dict(kwargs)  # _validate finds missing and unknown names
        if (shape := (len(args), *kwargs)) != self._bound_shape:
            is_partial = any(map(self._may_be_omitted, self._fields)) if self._caller.wrappers else False
            try:
                (self._signature.bind_partial if is_partial else self._signature.bind)(*args, **kwargs)
            except TypeError as error:
                raise self._refusal("arguments", str(error), where) from None
            self._bound_shape = shape
        given = _Given(zip(self._caller.positional, args, strict=False))
        given.positional = len(given)
        if len(args) > len(given):
            given[self._caller.rest] = tuple(args[len(given) :])
        for name in kwargs.keys() & given.keys():
            raise self._refusal(name, "is the name of a positional parameter and of a keyword", where)
        given.update(kwargs)
        return given

    def encode(self, values: Mapping[str, Any], where: str = "") -> bytes:
        """Returns the body for these arguments. Raises InvalidTask, which names a wrong argument and the rule."""
        try:
            return self._body(values, getattr(values, "positional", 0))
        except InvalidTask as error:
            name = error.field
            if name in values and self._caller.is_default(name, values[name]):
                # A sentinel has no JSON form, but the handler gets it if the argument is omitted.
                others = _Given({each: value for each, value in values.items() if each != name})
                others.positional = getattr(values, "positional", 0)
                return self.encode(others, where)
            raise self._refusal(name, self._local.get(name, error.rule), where) from None

    def encode_many(self, items: Iterable[object], at: int) -> list[bytes]:
        """Returns the bodies of many tasks. An item is a mapping of arguments, or a tuple of positional ones.

        ``at`` is the number of the first item; errors name the number of the wrong one.
        """
        named = self._named(list(items), at)
        bodies = self._quickly(named)
        if bodies is not None and max(map(len, bodies), default=0) <= BODY_BYTES_MAX:
            return bodies
        return [self.encode(values, f"task {number}") for number, values in enumerate(named, at)]

    def _named(self, items: list[Any], at: int) -> list[dict[str, Any]]:
        names = self._caller.positional
        are_alike = set(map(type, items)) == {tuple} and len(set(map(len, items))) == 1
        if are_alike and self._caller.wrappers is None and len(items[0]) <= len(names):
            self._item(items[0], at)  # if one fits the parameters, all do
            return [*map(dict, map(zip, repeat(names), items))]
        return [
            item if type(item) is dict else self._item(item, number) for number, item in enumerate(items, at)
        ]

    def _quickly(self, named: list[dict[str, Any]]) -> list[bytes] | None:
        """Returns the bodies if all arguments arrive as they are. None: each task must be checked separately."""
        if self._tagged or _OTHERS in self._hints:
            return None
        try:
            bodies = list(map(encode_json, named))
            arrived = self._decode_many(b"[%b]" % b",".join(bodies))
        except Exception:  # noqa: BLE001 - the check of each task raises it again, and names the task
            return None
        is_whole = (
            self._has_only_numbers
            or self._safe.issuperset(map(type, chain.from_iterable(map(dict.values, named))))
            # Usually all arguments are given in the declared order. This quick comparison is then enough.
            or (
                self._is_exact
                and (self._timed <= self._warned or not zones_in(named))
                and are_equal([tuple(values.values()) for values in named], list(map(self._values, arrived)))
            )
            or (self._plain_fields == self._kinds.keys() and is_plain(named))
            or not any(map(self._has_changed, named, arrived, strict=True))
        )
        if is_whole and self._caller.wrappers is not None:
            return [
                self._marked(*each, getattr(each[1], "positional", 0))
                for each in zip(bodies, named, strict=True)
            ]
        return bodies if is_whole else None

    def _has_changed(self, values: Mapping[str, Any], arrived: msgspec.Struct) -> bool:
        for name, value in values.items():
            change = self._change(name, value, getattr(arrived, name.lstrip("*")))
            if change is not None and (change.harm > Harm.FORM or name not in self._warned):
                return True
        return False

    def _item(self, item: object, number: int) -> dict[str, Any]:
        if isinstance(item, Mapping):
            return dict(item)
        if isinstance(item, (tuple, list)):
            return self.bind(item, {}, f"task {number}")
        raise InvalidTask(
            f"task {number}",
            f"must be a mapping of arguments or a tuple of positional ones, not {type(item).__name__}",
            self._name,
        )

    def _body(self, values: Mapping[str, Any], positional: int) -> bytes:
        if isinstance(values, dict) and ATOMS.issuperset(map(type, values.values())):
            bodies = self._quickly([values])
            if bodies and len(bodies[0]) <= BODY_BYTES_MAX:
                return bodies[0]
        body = self._marked(self._encode(values), values, positional)
        check_body(body)
        try:
            arrived = self._arrive(body)
        except InvalidTask:
            raise
        except Exception as error:  # noqa: BLE001 - whatever the class of an argument raises when it is built
            raise InvalidTask(
                self._raising(values), f"cannot be built from its JSON form: {error!r}"
            ) from None
        for name, value in () if self._has_only_numbers else values.items():
            if name not in arrived:
                raise InvalidTask(str(name), "has no JSON form")
            if (change := self._change(name, value, arrived[name])) is None:
                continue
            if change.harm >= Harm.PART:
                raise InvalidTask(name, change.rule)
            if change.harm is Harm.REBUILT and self._drifts(name, body, arrived):
                raise InvalidTask(name, f"{change.rule}: its class changes it each time that it is built")
            self._warn_or_refuse(name, value, change.rule)
        return body

    def _encode(self, values: Mapping[str, Any]) -> bytes:
        try:
            return encode_json({name: self._tag(name, each) for name, each in values.items()})
        except UNENCODABLE as error:
            for name, value in values.items():
                try:
                    encode_json(self._tag(name, value))
                except UNENCODABLE as cause:
                    rule = f"has no JSON form: {cause}".replace("`", "")
                    if hasattr(type(value), "_meta") and hasattr(type(value), "pk"):  # a model of Django
                        rule += "; pass its pk, and load it in the task"
                    raise InvalidTask(str(name), rule) from None
            raise InvalidTask("arguments", f"have no JSON form: {error}") from None

    def _field(self, name: str) -> str:
        return name if name in self._hints else _OTHERS

    def _tag(self, name: str, value: Any) -> Any:
        return tag(value) if self._tagged and self._field(name) in self._tagged else value

    def _marked(self, body: bytes, values: Mapping[str, Any], positional: int) -> bytes:
        """Notes how many arguments were given by position, unless the worker passes as many anyway."""
        if self._caller.wrappers is None:
            return body
        usual = self._caller.positional[: self._caller.usual]
        is_usual = positional <= len(usual) and (positional == len(usual) or usual[positional] not in values)
        return body if is_usual else marked(body, positional)

    def _raising(self, values: Mapping[str, Any]) -> str:
        """Returns the name of the argument that cannot be decoded."""
        for name, value in values.items():
            try:
                msgspec.json.decode(
                    encode_json(value), type=self._stored_as(self._field(name)), dec_hook=decode_model
                )
            except Exception:  # noqa: BLE001 - the caller reports it
                return name
        return "arguments"

    def _change(self, name: str, value: object, arrived: object) -> Change | None:
        field = self._field(name)
        if type(value) in self._safe or (field in self._plain_fields and is_plain([value])):
            return None
        is_equal = self._is_exact and are_equal(value, arrived)
        change = None if is_equal else worst_change(value, arrived, self._kinds[field])
        if change is None and field in self._timed and field not in self._warned:
            return lost_zone(value, arrived)
        return change

    def _drifts(self, name: str, body: bytes, arrived: Mapping[str, Any]) -> bool:
        """Whether a class computes a field from itself, as ``cents *= 100`` does. Two cases do not count: a class
        that only normalizes a field, which leaves it unchanged the second time; and a class that sets the current
        time, which builds different objects from the same body."""
        if not are_equal(self._arrive(body)[name], arrived[name]):
            return False
        try:
            given = {each: arrived[each] for each in _decode_raw(body)}
            return not are_equal(self._arrive(self._encode(given))[name], arrived[name])
        except Exception:  # noqa: BLE001 - the class refuses what it has built itself
            return True

    def _warn_or_refuse(self, name: str, value: object, rule: str) -> None:
        field = self._field(name)
        if field in self._warned:
            return
        remedy = ". Declare the type" if "no type hint" in rule else ""
        if remedy and field in self._could_be_tagged and not are_equal(tag(value), value):
            remedy += ", or the task with keep_types=True"
        if self._strict:
            raise InvalidTask(name, rule + remedy)
        warnings.warn(f"{self._name}: {name}: {rule}{remedy}", stacklevel=users_level())
        self._warned.add(field)

    def _refusal(self, field: str, rule: str, where: str) -> InvalidTask:
        for name, why in self._local.items():
            if name not in self._signature.parameters:
                rule += f" (only a decorator can give {name}: {why})"
        return InvalidTask(field, rule, f"{self._name}: {where}" if where else self._name)

    # --- running ----------------------------------------------------------------------------------------------

    def decode(self, body: bytes) -> Arguments:
        """Returns the arguments in ``body``. Raises InvalidTask if they do not fit the handler's types."""
        caller = self._caller
        positional = self._positional
        if not self._is_fixed:
            given = self._arrive(body)
            if caller.wrappers:
                return caller.call(given, mark_of(body))
            return caller.call(caller.with_defaults(given))
        try:
            values = self._values(self._decode(body))
        except UNDECODABLE as error:
            raise InvalidTask(*explain(error, "body"), self._name) from None
        if caller.wrappers is not None:
            if _OMITTED in values:
                return caller.call(self._by_names(values), mark_of(body))
            positional = caller.count(mark_of(body))
        if positional == len(values):
            return Arguments(values, {})
        return Arguments(
            values[:positional], dict(zip(self._names[positional:], values[positional:], strict=True))
        )

    def plain_types(self) -> str:
        """Returns a text that describes the parameters, by which a node can validate a body without a worker
        (oncekeeper/message/plain_types.py). "": it needs a worker."""
        return describe(self._struct) if self._is_direct else ""

    def _by_names(self, values: tuple[Any, ...]) -> dict[str, Any]:
        return {name: value for name, value in zip(self._names, values, strict=True) if value is not _OMITTED}

    def _arrive(self, body: bytes) -> dict[str, Any]:
        """Returns the arguments in ``body`` by name. Omitted ones may be missing."""
        name = "body"
        try:
            values = self._by_names(self._values(self._decode(body)))
            if _OTHERS in self._hints:
                for name, raw in _decode_raw(body).items():
                    if name not in values:
                        values[name] = self._decode_other(raw)
        except UNDECODABLE as error:
            field, rule = explain(error, name)
            raise InvalidTask(
                field if name in ("body", field) else f"{name}: {field}", rule, self._name
            ) from None
        for name in values if self._tagged else ():
            if self._field(name) in self._tagged:
                values[name] = self._untag(name, values[name])
        return values

    def _untag(self, name: str, plain: Any) -> Any:
        try:
            return msgspec.convert(untag(plain), self._hints[self._field(name)])
        except UNENCODABLE as error:
            raise InvalidTask(name, explain(error, name)[1], self._name) from None

    def text(self, body: bytes) -> bytes:
        """Returns the arguments in ``body`` as JSON again, with the defaults of those that it omits. Raises
        InvalidTask if they do not fit the handler's types."""
        try:
            return encode_json(self._decode(body))
        except UNDECODABLE as error:
            raise InvalidTask(*explain(error, "body"), self._name) from None

    def are_equal(self, one: bytes, other: bytes) -> bool:
        """Returns whether two bodies give the handler equal arguments. Their texts may differ: in the order of a
        set, in a default that is written out, or in the time zone of a time."""
        try:
            return are_equal(self._compared(one), self._compared(other))
        except InvalidTask:
            return False  # the first task was submitted when the handler had another signature

    def _compared(self, body: bytes) -> dict[str, Any]:
        given = self.by_name(self.decode(body))
        return given | {
            name: _decode_exactly(each) for name, each in given.items() if type(each) is msgspec.Raw
        }

    def companion(self, function: Callable[..., Any], what: str) -> Companion:
        """Returns how ``function`` gets the handler's arguments. Raises InvalidHandler if it cannot take them."""
        return Companion(f"{self._name}: its {what}", function, self._caller, self._listed)

    @property
    def listed(self) -> list[str]:
        """The names of the parameters, with their stars."""
        return self._listed

    def needs(self, name: str) -> bool:
        """Whether a call must give the parameter of this name."""
        parameter = self._signature.parameters[name.lstrip("*")]
        is_required = parameter.default is Parameter.empty and parameter.kind not in VARIADIC
        return is_required and not self._may_be_omitted(parameter)

    def fields_in(self, body: bytes) -> dict[str, msgspec.Raw]:
        """Returns the JSON of each argument in ``body``, and of the defaults that it omits."""
        fields: dict[str, msgspec.Raw] = _decode_raw(body)
        for name, value in self._caller.with_defaults(fields).items():
            if name not in fields and name not in self._local:
                with suppress(*UNENCODABLE):  # a sentinel
                    fields[name] = msgspec.Raw(encode_json(self._tag(name, value)))
        return fields

    def by_name(self, arguments: Arguments) -> dict[str, Any]:
        """Returns the same arguments and the defaults of the others, all by name."""
        values = self._caller.with_defaults(self._caller.values(arguments))
        rest = self._caller.rest
        return {rest[1:]: values.pop(rest)} | values if rest else values

    @property
    def returns_nothing(self) -> bool:
        """Whether the handler is annotated to return None. Then its result is known even if no node stored it."""
        return self.returns.hint is type(None)

    def decode_result(self, result: Any) -> Any:
        """Converts a plain JSON value to the handler's return type. Returns it unchanged if it does not fit."""
        return self.returns.decode(result)
