"""An error as a worker reports it has no text of the arguments left, and still says what went wrong."""

import pytest

from oncekeeper.node.views.task.hidden_arguments import without_argument_texts
from oncekeeper.raised.reading import one_line

TEXTS = [
    "zebra",
    "12 Elm St\nBox 7",
    "two  spaces",
    "CORP\\ann.meier",
    'o\'neil\t"q"',
    "737",
    "x" * 9000,
    "東京",
    "p!$%",
]


@pytest.mark.parametrize("text", TEXTS, ids=range(len(TEXTS)))
@pytest.mark.parametrize("printed", [str, repr, str.upper, lambda text: repr({text: [text]})])
def test_a_text_is_hidden_however_it_is_printed(text, printed):
    error = one_line(ValueError(f"we failed to bill {printed(text)}"))
    for value in (text, [{"inner": text}], {text: 1}):
        assert without_argument_texts(error, {"to": value}) == "ValueError: we failed to bill <to>"


def test_a_text_is_hidden_inside_of_a_word_and_among_many():
    arguments = {"pin": "737", "rows": [f"name{number}" for number in range(500)], "sum": 12}
    error = "user737x and name499 owe 12"
    assert without_argument_texts(error, arguments) == "<pin> and <rows> owe 12"
