"""What commands print."""

from __future__ import annotations

import io
import json

import pytest

from oncekeeper.cli.program import run


def test_an_output_without_utf_8_gets_valid_json(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written := io.BytesIO(), "ascii"))
    assert run(["submit", "shop.note", "--body", "Zoë 👩", "--json"]) == 2
    assert "Zoë 👩" in json.loads(written.getvalue())["error"]
