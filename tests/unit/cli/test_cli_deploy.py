"""What `oncekeeper deploy` asks of the nodes if the new code lacks handlers."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from oncekeeper.cli.program import run
from oncekeeper.node.api import DeployedCode
from oncekeeper.node.cluster.bundles import Deployment, Signed
from tests.support.cli_server import Asked, serving

FORMER = Deployment(
    cluster_id="c", number=3, act="run", wheels=(), by="ann", at_ms=1, back_to=0, awaited=("shop.newer",)
)


def deployed(last: Deployment) -> dict[str, Any]:
    """The answer of a cluster of one node."""
    signed = (Signed(msgspec.json.encode(last), b""),)
    node = DeployedCode("n1", last.number, last.number, "", "", signed, (last.number,))
    answer: dict[str, Any] = msgspec.to_builtins({"cluster_id": "c", "nodes": [node], "unreachable": {}})
    return answer


class Asking:
    """Runs the command against a node that takes each deployment, or has got another one at the same time."""

    def __init__(
        self, folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        self.key = folder / "deploy.key"
        self.wheel = folder / "shop-2-py3-none-any.whl"
        self.wheel.write_bytes(b"")
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        monkeypatch.setenv("ONCEKEEPER_TOKEN", "t0ken")
        assert run(["certs", "deployer", str(self.key)]) == 0
        self.ran: list[Deployment] = []

    def deploy(
        self, *options: str, lost: Sequence[str] = (), other: Deployment | None = None
    ) -> tuple[int, str]:
        """Returns the exit code and the error."""

        def post(asked: Asked) -> tuple[int, Any]:
            self.ran.append(msgspec.json.decode(b64decode(json.loads(asked.body)["text"]), type=Deployment))
            return 200, {}

        checked = {"error": "", "handlers": ["shop.charge"], "lost": lost}
        answers = {
            "GET /v1/deployments": lambda _: (200, deployed((other or self.ran[-1]) if self.ran else FORMER)),
            "POST /v1/deployments/check": (200, {"nodes": {"n1": checked}, "unreachable": {}}),
            "POST /v1/deployments": post,
        }
        with serving(answers) as node:
            self._monkeypatch.setenv("ONCEKEEPER_CLUSTER", node.url)
            code = run(["deploy", *options, "--key", str(self.key)])
        return code, self._capsys.readouterr().err


@pytest.fixture
def asking(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Asking:
    return Asking(tmp_path, monkeypatch, capsys)


def test_code_that_lacks_handlers_is_refused_unless_somebody_says_so(asking: Asking) -> None:
    code, error = asking.deploy(str(asking.wheel), lost=["shop.old"])
    assert (code, asking.ran) == (1, [])
    assert "nothing was changed, because this code does not have shop.old" in error
    assert asking.deploy(str(asking.wheel), "--drop", lost=["shop.old"])[0] == 0
    assert asking.ran[0].awaited == ()


@pytest.mark.parametrize("is_installed", [True, False])
def test_after_a_way_back_tasks_of_newer_code_wait_until_a_deployment_has_it(
    asking: Asking, is_installed: bool
) -> None:
    assert asking.deploy("--installed" if is_installed else str(asking.wheel))[0] == 0
    (ran,) = asking.ran
    assert (ran.awaited, len(ran.wheels)) == (("shop.newer",), 0 if is_installed else 1)


def test_of_two_people_who_deploy_at_the_same_time_one_is_told_that_it_was_in_vain(asking: Asking) -> None:
    other = replace(FORMER, number=4, at_ms=1 << 50)
    code, error = asking.deploy(str(asking.wheel), other=other)
    assert (code, "somebody has deployed other code meanwhile" in error) == (1, True)


def test_a_deployment_that_is_slow_to_import_is_waited_for(
    asking: Asking, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("oncekeeper.cli.deploy.TROUBLE_S", 0)
    looks: list[Asked] = []

    def post(asked: Asked) -> tuple[int, Any]:
        asking.ran.append(msgspec.json.decode(b64decode(json.loads(asked.body)["text"]), type=Deployment))
        return 504, {"error": "no answer in time"}

    def state(asked: Asked) -> tuple[int, Any]:
        looks.append(asked)
        answer = deployed(asking.ran[0] if asking.ran else FORMER)
        if len(looks) < 4:
            answer["nodes"][0] |= {"runs": 2, "trouble": "deployment 3 (shop-1) does not run here: broken"}
        return 200, answer

    checked = {"nodes": {"n1": {"error": "", "handlers": [], "lost": []}}, "unreachable": {}}
    answers = {
        "GET /v1/deployments": state,
        "POST /v1/deployments/check": (200, checked),
        "POST /v1/deployments": post,
    }
    with serving(answers) as node:
        code = run(["deploy", "--installed", "--key", str(asking.key), "--cluster", node.url])
    assert (code, len(asking.ran), len(looks)) == (0, 1, 4)
