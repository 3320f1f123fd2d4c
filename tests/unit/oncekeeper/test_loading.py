"""An application is loaded by its name, or the error says why that failed."""

from __future__ import annotations

from pathlib import Path

import pytest
from celery.app.utils import find_app

from oncekeeper import App, ApplicationError, load_app, loading
from oncekeeper.cli.preparing import app_named


def module(directory: Path, name: str, text: str) -> str:
    (directory / f"{name}.py").write_text(text)
    return name


SHOP = "from oncekeeper import App\nshop = App('shop')\n@shop.task\ndef charge(order_id: int) -> None: ...\n"


def test_an_application_is_loaded_from_its_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.path", list(__import__("sys").path))
    name = module(tmp_path, "shop_that_loads", SHOP)
    assert list(load_app(f"{name}:shop", tmp_path).handlers) == ["shop.charge"]


@pytest.mark.parametrize(
    ("name", "text", "attribute", "said"),
    [
        (
            "bad_import",
            "import no_such_module_here",
            "app",
            "importing bad_import .* ModuleNotFoundError: No module",
        ),
        ("bad_syntax", "def", "app", "importing bad_syntax .* SyntaxError"),
        ("bad_exit", "raise SystemExit(3)", "app", "importing bad_exit .* SystemExit: 3"),
        ("bad_name", SHOP, "app", "has no App named 'app' .*; it has shop"),
        ("bad_type", "app = 5", "app", r"has no App named 'app' \(found int\)"),
        ("bad_empty", "from oncekeeper import App\napp = App('x')", "app", "x has no tasks"),
        ("bad_args", SHOP + "@shop.task\ndef f(x: 'Missing') -> None: ...\n", "shop", r"shop\.f: .*Missing"),
    ],
)
def test_an_application_that_cannot_be_loaded_says_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, text: str, attribute: str, said: str
) -> None:
    monkeypatch.setattr("sys.path", list(__import__("sys").path))
    module(tmp_path, name, text)
    with pytest.raises(ApplicationError, match=said):
        load_app(f"{name}:{attribute}", tmp_path)


@pytest.mark.parametrize("target", ["shop", ":app", "shop:", ""])
def test_a_target_that_names_no_app_is_refused(target: str) -> None:
    with pytest.raises(ApplicationError, match="must be MODULE:NAME"):
        load_app(target)


def test_a_directory_that_is_missing_is_named(tmp_path: Path) -> None:
    with pytest.raises(ApplicationError, match="nowhere does not exist"):
        load_app("a:b", tmp_path / "nowhere")


CELERY = "from celery import Celery\n{} = Celery(set_as_current=False)\n"
NAMED_FOR_CELERY = {
    "as_django": {"__init__": "from .celery import app as celery_app", "celery": CELERY.format("app")},
    "as_package": {"__init__": "", "celery": CELERY.format("any_name")},
    "as_flask": {"__init__": CELERY.format("celery_app")},
    "as_attribute.celery": {"__init__": CELERY.format("celery") + "app = 'of the web'"},
    "as_module.worker": {"worker": CELERY.format("celery")},
    "as_hidden.app": {"__init__": "from .app import celery as app", "app": CELERY.format("celery")},
    "as_beside": {"__init__": "from . import app\n" + CELERY.format("celery"), "app": ""},
    "as_colon:queue": {"__init__": CELERY.format("queue") + CELERY.format("app")},
}


@pytest.mark.parametrize("name", NAMED_FOR_CELERY)
def test_a_name_means_what_it_means_to_celery(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (package := tmp_path / name.replace(":", ".").partition(".")[0]).mkdir()
    for file, text in NAMED_FOR_CELERY[name].items():
        module(package, file, text)
    monkeypatch.syspath_prepend(tmp_path)
    found = []
    app = App("celery")
    app.task(name="any")(lambda: None)
    monkeypatch.setattr(loading, "_of_celery", lambda celery, _: found.append(celery) or app)
    load_app(*app_named(name, None))
    assert found == [find_app(name)]
