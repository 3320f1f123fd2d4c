"""Examples of the manual that need programs or services of others fit the code and the files of this repository.

tests/unit/test_docs.py checks their commands and options.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import pytest

from oncekeeper.console.settings import read_settings
from oncekeeper.console.webhook import HOLD_MS, Notices
from oncekeeper.node.views.attention.needs import Need
from tests.support.docs import DOCS, examples
from tests.support.pods import DEPLOY, stateful_set
from tests.support.procedures import commands_of
from tests.support.reference.commands import commands

ROOT = DOCS.parent


def test_the_settings_of_the_console_are_accepted(tmp_path: Path) -> None:
    sign_in, webhook = examples("operate/console.md", "toml")
    file = tmp_path / "console.toml"
    file.touch(0o600)
    file.write_text(webhook + sign_in, "utf-8")
    settings = read_settings(file)
    assert (settings.sign_in.act, settings.sign_in.view) == (("oncall",), ("engineers",))
    assert urlsplit(settings.webhook).hostname == "chat.example.com"


def test_the_webhook_sends_the_message_that_is_shown() -> None:
    (shown,) = map(json.loads, examples("operate/console.md", "json"))
    notices = Notices({}, shown["url"])
    needs = [Need(shown["kind"], shown["title"], shown["detail"])]
    notices.due(needs, 0)
    assert [msgspec.to_builtins(notice) for _, notice in notices.due(needs, HOLD_MS)] == [shown]


def test_the_proxy_leads_from_the_url_of_the_console_to_its_address() -> None:
    (proxy,) = examples("operate/console.md", "nginx")
    ((listen, url),) = re.findall(
        r"--listen (\S+) --url (\S+)", examples("operate/console.md", "console")[-1]
    )
    assert re.findall(r"location (\S+) {\s+proxy_pass (\S+);", proxy) == [
        (urlsplit(url).path, f"http://{listen}/")
    ]


def test_commands_for_services_name_the_files_and_objects_in_deploy() -> None:
    shown = "".join(examples("operate/services.md", "console") + examples("operate/backup.md", "console"))
    files = set(re.findall(r"\bdeploy/\S+", shown))
    assert {file for file in files if (ROOT / file).exists()} == files != set()
    assert re.findall(r"systemctl enable --now (\S+)", shown) == [
        unit.stem for unit in DEPLOY.glob("systemd/*.service")
    ]
    name = stateful_set()["metadata"]["name"]
    assert re.findall(r"statefulset/(\S+)", shown) == [name]
    assert set(re.findall(r"kubectl exec (\S+)", shown)) == {f"{name}-0"}


def test_the_image_of_an_application_builds_on_ours_and_keeps_its_user() -> None:
    (own,) = examples("operate/services.md", "dockerfile")
    built = "".join(examples("operate/services.md", "console"))
    assert re.findall(r"^FROM (\S+)", own, re.M) == re.findall(r"docker/Dockerfile -t (\S+)", built)
    base = (DEPLOY / "docker/Dockerfile").read_text()
    assert re.findall(r"^USER (\d+)", own, re.M) == re.findall(r"^USER (\d+)", base, re.M) != []


def test_handlers_in_other_languages_are_those_of_the_examples() -> None:
    def code(text: str) -> str:
        """Leaves out the head, comments and blanks."""
        return "".join(
            re.sub(r"#.*", "", text[text.index("@app.task" if "pulled" in text else "from ") :]).split()
        )

    shown = [
        text.replace('"https://post.example.org/tasks"', 'os.environ["POST_OFFICE_URL"]')
        for text in examples("guides/other-languages.md", "python")
    ]
    shown[2] = shown[2].replace("JavaClass, ", "", 1)
    files = ("any_language/letters.py", "any_language/pulled.py", "native/letters.py")
    assert list(map(code, shown)) == [code((ROOT / "examples" / file).read_text()) for file in files]


@pytest.mark.parametrize("page", ["reference/performance.md", "operate/sizing.md"])
def test_the_benchmarks_are_asked_for_with_options_that_they_accept(page: str) -> None:
    lines = [line.split() for example in examples(page, "console") for line in commands_of(example)]
    asked = [words[2:] for words in lines if words[:2] == ["oncekeeper", "bench"]]
    assert asked
    for arguments in asked:
        assert commands()["bench",].make_context("bench", arguments).args == []
