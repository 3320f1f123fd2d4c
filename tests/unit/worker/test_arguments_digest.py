"""The digest of a handler's arguments changes with what the handler accepts, and with nothing else."""

from __future__ import annotations

import pytest

from oncekeeper.worker.arguments_digest import digest_of

CODE = """
import dataclasses, enum, typing, msgspec, pydantic

class Colour(enum.Enum):
    RED = "red"

@dataclasses.dataclass
class Address:
    town: str

class Letter(pydantic.BaseModel):
    text: str

def mail(
    to: list[Address],
    letter: Letter | None,
    colour: Colour,
    size: typing.Literal["A4"],
    copies: typing.Annotated[int, msgspec.Meta(le=3), object()],
    marker=object(),
):
    return 1
"""


def digest(code: str) -> str:
    names: dict[str, object] = {}
    exec(compile(code, "app", "exec", dont_inherit=True), names)
    return digest_of(names["mail"])


def test_the_same_arguments_have_the_same_digest_whatever_the_addresses_and_the_body() -> None:
    assert digest(CODE) == digest(CODE.replace("return 1", "return 2"))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("marker=object(),", "marker=object(), language='en',"),
        ("marker=object()", "marker"),
        ("town: str", "town: str; street: str = ''"),
        ("text: str", "text: int"),
        ('RED = "red"', 'RED = "red"; BLUE = "blue"'),
        ('"A4"', '"A4", "A5"'),
        ("le=3", "le=4"),
        ("Letter | None", "Letter"),
    ],
)
def test_other_arguments_have_another_digest(old: str, new: str) -> None:
    assert digest(CODE) != digest(CODE.replace(old, new))
