"""A node accepts a body without a worker only if the worker would accept it."""

from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pytest
from msgspec import Meta

from oncekeeper.conversion.signature import Signature
from oncekeeper.errors import InvalidTask
from oncekeeper.message.plain_types import surely_fit


@dataclass
class Order:
    cents: int


PLAIN = [
    *(int, float, str, bool, Any, date, datetime, Decimal, UUID, list, dict, int | None, int | str),
    *(list[int], dict[int, str], dict[str, list[float | None]] | None),
]
OTHERS = [
    *(
        Order,
        list[Order],
        Order | None,
        Literal["a"],
        bytes,
        set[int],
        tuple[int],
        Annotated[int, Meta(ge=2)],
    ),
    *(Annotated[list[int], Meta(max_length=0)], list[Annotated[str, Meta(pattern="b")]]),
    *(Annotated[datetime, Meta(tz=True)], Annotated[dict[str, int], Meta(min_length=1)]),
]
VALUES = [
    *(None, True, 1, 1.5, "a", "1.5", "2026-01-31", "2026-01-31T12:00:00", str(UUID(int=7))),
    *([], [1], ["a"], {}, {"1": "a"}, {"cents": 1}, {"a": [1, None]}),
]
BODIES = [b"{}", b'{"other":1}', *(msgspec.json.encode({"value": value}) for value in VALUES)]


def accepted(hint: Any, has_default: bool) -> tuple[list[bytes], list[bytes]]:
    """Returns the bodies that the node accepts, and those that the worker accepts."""

    def handler(value: Any) -> None: ...

    def fits(body: bytes) -> bool:
        try:
            signature.decode(body)
        except InvalidTask:
            return False
        return True

    handler.__annotations__["value"] = hint
    handler.__defaults__ = (None,) if has_default else None
    signature = Signature("handler", handler)
    return [body for body in BODIES if surely_fit(signature.plain_types(), [body])], [*filter(fits, BODIES)]


@pytest.mark.parametrize("hint", PLAIN, ids=str)
def test_node_and_worker_agree_about_plain_types(hint: Any) -> None:
    for has_default in (False, True):
        by_node, by_worker = accepted(hint, has_default)
        assert by_node == by_worker != []


@pytest.mark.parametrize("hint", OTHERS, ids=str)
def test_an_argument_of_another_type_needs_a_worker(hint: Any) -> None:
    assert (accepted(hint, False)[0], accepted(hint, True)[0]) == ([], [b"{}"])
