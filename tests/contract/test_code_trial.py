"""Code is tried in a process of its own before workers run it: imports, and what its wheels require."""

from __future__ import annotations

from pathlib import Path

import pytest

from oncekeeper.node.code import trial
from oncekeeper.node.code.trial import try_code

APP = """
print("applications may print")
from oncekeeper import App
app = App("shop")
@app.task(queue="mail")
def send() -> None: ...
"""
NATIVE = """
from oncekeeper import App, NativeLibrary
app = App("shop")
@app.task
@NativeLibrary("libpost.so").handler
def send() -> None: ...
"""


@pytest.mark.thinned(3)
@pytest.mark.parametrize(
    ("source", "requires", "error"),
    [
        (APP, "attrs>=20; python_version>='3'", ""),
        (APP, "attrs>=999", "shop needs attrs>=999, and "),
        (
            APP,
            "no-such-package<2",
            "shop needs no-such-package<2, and it is missing. Install it on the nodes",
        ),
        (APP, "no-such-package; extra == 'test'", ""),
        (NATIVE, "attrs", "NativeLibrary('libpost.so') cannot be loaded"),
        ("import no_such_module", "attrs", "No module named 'no_such_module'"),
        ("import os; os._exit(7)", "attrs", "the process that imported the application ended with 7"),
    ],
)
def test_code_that_could_not_run_says_why(tmp_path: Path, source: str, requires: str, error: str) -> None:
    installed = tmp_path / "installed"
    code = tmp_path / "code"
    info = code / "shop-1.0.dist-info"
    installed.mkdir()
    info.mkdir(parents=True)
    (installed / "shop.py").write_text("raise RuntimeError('the deployed code must come first')")
    (code / "shop.py").write_text(source)
    (info / "METADATA").write_text(f"Name: shop\nVersion: 1.0\nRequires-Dist: {requires}\n")
    tried = try_code("shop:app", str(installed), str(code))
    assert error in tried.error
    assert [(info.name, info.queue) for info in tried.handlers] == ([] if error else [("shop.send", "mail")])


def test_code_whose_import_does_not_end_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "LIMIT_S", 0.2)
    (tmp_path / "shop.py").write_text("import time; time.sleep(600)")
    tried = try_code("shop:app", str(tmp_path), "")
    assert tried.error == "importing the application takes more than 0.2 s"
