"""Files of tasks are read in little memory, whatever their layout. JSON that says two things is refused."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import tracemalloc
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from oncekeeper.cli import task_files
from oncekeeper.cli.task_files import body_in, tasks_in
from oncekeeper.text import text_files
from oncekeeper.text.strict_json import contradiction_in
from oncekeeper.text.text_files import BadText
from tests.support.searches import tries

LINE = b'{"body": {"n": 1}}\n'
TEXTS = st.text('"\\{}[]:, \nn\u00e9\N{THUMBS UP SIGN}', max_size=4)
VALUES = st.recursive(
    st.booleans() | st.integers(0, 1) | TEXTS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXTS, inner, max_size=2),
    max_leaves=4,
)


def bodies(content):
    return [json.loads(bytes(task["body"])) for _, task in tasks_in(io.BytesIO(content))]


@pytest.mark.nightly
@settings(max_examples=40)
@given(
    st.lists(st.dictionaries(TEXTS, VALUES, max_size=2), max_size=3),
    st.sampled_from(["lines", "array", "request"]),
    st.sampled_from([None, 1]),
    st.booleans(),
)
def test_each_layout_gives_the_same_tasks_wherever_the_pieces_end(sent, layout, indent, ensure_ascii):
    tasks = [{"body": body} for body in sent]
    values = {"lines": tasks, "array": [tasks], "request": [{"tasks": tasks}]}[layout]
    text = "\n".join(json.dumps(value, indent=indent, ensure_ascii=ensure_ascii) for value in values)
    with mock.patch.object(text_files, "PIECE_CHARS", 1), mock.patch.object(task_files, "AHEAD_BYTES", 20):
        assert bodies(text.encode()) == sent


def test_an_array_that_was_cut_off_anywhere_is_refused():
    whole = b'{"tasks": [{"body": {"n": "a\\"}"}}, {"body": {}}]}'
    for end in range(1, len(whole)):
        with pytest.raises(BadText, match=r"^line 1"):
            bodies(whole[:end])


@pytest.mark.parametrize(("content", "cause"), [
    (b"handler,order\r\nshop.charge,1\r\n", "line 1, column 1: this looks like CSV"),
    (b"Orders, March\n" + LINE, "line 1, column 1: a task must be an object of JSON"),
    (gzip.compress(LINE), "compressed with gzip"),
    (bz2.compress(LINE), "compressed with bzip2"),
    (lzma.compress(LINE), "compressed with xz"),
    (LINE + LINE.decode().encode("utf-16-le"), "line 2 has a zero byte, as in a part that is UTF-16"),
    (LINE.replace(b"body", b"Body"), "line 1: body is missing: write \"body\", not 'Body'"),
    (b'{"order": 1}', "line 1: body is missing"),
    (b'{"tasks": [], "next": 1}', "allows no other field"),
    (b'{"next": 1, "tasks": []}', "allows no other field"),
    (b'[{"body": {}} {"body": {}}]', "line 1, column 15: a comma or a ] must follow"),
    (b'[{"body": {}},]', "no comma before a closing bracket"),
    ('[{"body": {"é": 1}}, {"body": {"n": None}}]'.encode(), "line 1, column 37: JSON spells them"),
    (b'{"body": {"n": "a}}\n' + LINE, "line 1, column 20: invalid control character"),
    (b'{"body": {"n": 1}\n' + LINE, "line 2, column 1: expecting ',' delimiter"),
    (LINE + b'{"body": {"n": 1, "n": 2}}', "line 2: the field 'n' stands twice, with different values"),
    (b'{"key": "a", "body": {}, "key": "b"}', "line 1: the field 'key' stands twice"),
], ids=lambda each: each if isinstance(each, str) else "")  # fmt: skip
def test_the_error_names_the_cause(content, cause):
    with pytest.raises(BadText) as refused:
        bodies(content)
    assert cause in str(refused.value)


TASK = b'{"body": {"note": "%b"}}' % (b"x" * 10_000)


@pytest.mark.nightly
@pytest.mark.parametrize(("head", "part", "end", "outcome"), [
    (b"[", TASK + b",", TASK + b"]", "801 tasks"),
    (b'{"tasks": [', TASK + b",", TASK + b"]}", "801 tasks"),
    (b"Orders\n", TASK + b"\n", b"", "line 1, column 1: a task must be an object"),
    (b'{"body": {}\n', TASK + b"\n", b"", "line 2, column 1: expecting ','"),
    (b'{"body": {"note": "', b"x" * 10_000, b'"}}', "line 1: this task has more than 200000 bytes"),
], ids=["array", "request", "title", "lost brace", "large body"])  # fmt: skip
def test_a_large_file_is_not_held_in_memory(monkeypatch, head, part, end, outcome):
    monkeypatch.setattr(task_files, "TEXT_BYTES_MAX", 200_000)
    monkeypatch.setattr(task_files, "EXPLAINED_BYTES", 50_000)
    file = io.BytesIO(head + part * 800 + end)
    tracemalloc.start()
    try:
        said = f"{sum(1 for _ in tasks_in(file))} tasks"
    except BadText as error:
        said = str(error)
    finally:
        _, most = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert said.startswith(outcome)
    assert most < 2_000_000


@settings(max_examples=tries(100))
@given(st.lists(st.tuples(st.sampled_from(["n", "é", '"', "\\"]), VALUES, st.booleans()), max_size=4), VALUES)
def test_an_object_is_refused_just_if_a_name_has_two_values(fields, beside):
    inner = ", ".join(
        f"{json.dumps(name, ensure_ascii=is_escaped)} : {json.dumps(value)}"
        for name, value, is_escaped in fields
    )
    text = f'{{"n": [{{{inner}}}, {json.dumps(beside)}]}}'
    said = {(name, json.dumps(value, sort_keys=True)) for name, value, _ in fields}
    says_two_things = len(said) > len({name for name, _ in said})
    assert [bool(contradiction_in(form)) for form in (text, text.encode())] == [says_two_things] * 2


def test_a_body_on_the_command_line_may_repeat_itself_but_not_say_two_things():
    assert json.loads(bytes(body_in('{"n": [1], "n": [ 1 ]}'))) == {"n": [1]}
    for first, second in (("1", "true"), ("1", '"1"'), ("1.000000000000000001", "1.000000000000000002")):
        with pytest.raises(BadText, match="the field 'n' stands twice"):
            body_in(f'{{"n": {first}, "n": {second}}}')
