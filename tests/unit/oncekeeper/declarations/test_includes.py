"""Tasks may stand in many modules. Nodes import the included ones, and forgotten ones are named."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import oncekeeper.declarations.includes
from oncekeeper import App, InvalidHandler
from oncekeeper.cli.output import CliError
from oncekeeper.cli.preparing import check_application
from oncekeeper.declarations.includes import python_files

TASK = "from shop.app import app\n\n\n@app.task\ndef {name}() -> None: ...\n"
LIST = """
import sys
from pathlib import Path
from oncekeeper import load_app
print(*sorted(load_app("shop.app:app", Path(sys.argv[1])).handlers))
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A package with tasks in five modules."""
    for path in ("app", "mail", "tasks/__init__", "tasks/pay", "tasks/deep/__init__", "tasks/deep/resize"):
        file = tmp_path / "shop" / f"{path}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("" if path.endswith("__init__") else TASK.format(name=file.stem))
    (tmp_path / "shop" / "tasks" / "__main__.py").write_text("raise SystemExit('a program, and no module')")
    return tmp_path


def includes(folder: Path, include: str) -> None:
    app = f"from oncekeeper import App\n\napp = App('shop', include={include})\n"
    (folder / "shop" / "app.py").write_text(f"{app}\n\n@app.task\ndef own() -> None: ...\n")


@pytest.mark.thinned(3)
@pytest.mark.parametrize(
    ("include", "handlers", "forgotten"),
    [
        ("[]", "shop.own", ["shop.mail", "shop.tasks.pay", "shop.tasks.deep.resize"]),
        ("['shop.mail']", "shop.mail shop.own", ["shop.tasks.pay", "shop.tasks.deep.resize"]),
        ("['shop.mail', 'shop.tasks.*']", "shop.mail shop.own shop.pay shop.resize", []),
    ],
)
def test_included_modules_are_imported_and_forgotten_ones_named(
    folder: Path, include: str, handlers: str, forgotten: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    includes(folder, include)
    ran = subprocess.run(
        [sys.executable, "-c", LIST, folder], capture_output=True, text=True, check=True, env=dict(os.environ)
    )
    assert ran.stdout.split() == handlers.split()
    check_application("shop.app:app", folder)
    said = capsys.readouterr().err
    assert [
        name for name in ("shop.mail", "shop.tasks.pay", "shop.tasks.deep.resize") if name in said
    ] == forgotten


def test_a_large_module_does_not_hold_up_the_search_for_forgotten_ones(tmp_path: Path) -> None:
    """One expression for the whole file would need hours for this one."""
    imports = "from shop import other, app\n" * 5_000
    (tmp_path / "large.py").write_text(imports)
    (tmp_path / "wrapped.py").write_text("from shop import (\n    app,\n)\n@app.task\ndef pay(): ...\n")
    (tmp_path / "own.py").write_text(
        "from oncekeeper import App\napp = App('own')\n@app.task\ndef pay(): ...\n"
    )
    assert list(oncekeeper.declarations.includes.forgotten("shop:app", tmp_path)) == ["wrapped"]


@pytest.mark.parametrize(
    ("include", "said"),
    [
        ("['shop.male']", "include: importing shop.male failed: ModuleNotFoundError"),
        ("['shop.mail.*']", r"include: shop.mail.\* needs a package, and shop.mail is a single module"),
        ("['shop.tasks.__main__']", "importing shop.tasks.__main__ failed: SystemExit"),
    ],
)
def test_a_module_that_cannot_be_included_keeps_the_cluster_from_starting(
    folder: Path, include: str, said: str
) -> None:
    includes(folder, include)
    with pytest.raises(CliError, match=said):
        check_application("shop.app:app", folder)


@pytest.mark.parametrize("include", ["shop.mail", ["shop/mail.py"], ["shop.*.mail"], [""], [5]])
def test_include_must_be_a_list_of_modules(include: object) -> None:
    with pytest.raises(InvalidHandler, match=r"App shop: include.* must be"):
        App("shop", include=include)  # type: ignore[arg-type]


def test_files_behind_links_are_found_once(tmp_path: Path) -> None:
    app = tmp_path / "app"
    common = tmp_path / "common"
    for file in (app / "shop" / "mail.py", common / "money.py", app / "node_modules" / "gyp.py"):
        file.parent.mkdir(parents=True)
        file.touch()
    (app / "common").symlink_to(common)
    (common / "itself").symlink_to(common)
    (app / "shop" / "up").symlink_to(tmp_path)
    found = [str(file.relative_to(app)) for file in python_files(app)]
    assert found == ["common/money.py", "shop/mail.py"]
