"""`deploy`: gives signed code to all nodes, and `certs deployer|accept`: make and accept the signing key."""

from __future__ import annotations

import shlex
import time
from base64 import b64encode
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from cryptography.hazmat.primitives import serialization as forms
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from msgspec.structs import asdict, replace
from typer import Argument, Option

from oncekeeper.cli.api import Api, Unanswered, connect_nodes, directory_of, user_name
from oncekeeper.cli.options import ClusterOption, DirOption, JsonOption, seconds
from oncekeeper.cli.output import BadUsage, CliError, note, print_json, print_table, tell
from oncekeeper.connection.pem_files import read_pem
from oncekeeper.encryption.private_files import exposure
from oncekeeper.message.envelope import time_text
from oncekeeper.message.times import wall_ms
from oncekeeper.node.cluster.bundles import Deployment, WheelFile, read_public_keys, sign, wheels_of
from oncekeeper.node.cluster.config import read_shared
from oncekeeper.node.cluster.directory import change_shared, open_cluster
from oncekeeper.node.cluster.files import write_atomically
from oncekeeper.text.lists import items_in

if TYPE_CHECKING:
    from oncekeeper.node.api import DeployedCode

KEY_FILE = Path("deploy.key")
POLL_S = 0.1
CHECK_S = 100.0
TROUBLE_S = 10.0
"""How long a node may fail to run the code before the command gives up. The node tries again every few seconds."""


def deploy(
    wheels: Annotated[
        list[Path] | None, Argument(help="The application's wheel, and wheels that it needs.")
    ] = None,
    back: Annotated[bool, Option("--back", help="Go back to the previous deployment.")] = False,
    installed: Annotated[
        bool, Option("--installed", help="Run the application as it is installed on the machines now.")
    ] = False,
    drop: Annotated[
        bool, Option("--drop", help="Tasks of handlers that this code lacks become dead letters.")
    ] = False,
    shows: Annotated[
        bool, Option("--list", help="Only show what was deployed, and what runs where.")
    ] = False,
    key: Annotated[Path, Option(help="Signs the code; see `oncekeeper certs deployer`.")] = KEY_FILE,
    timeout: Annotated[float, Option(parser=seconds, help="Time until all nodes must run the code.")] = 120.0,
    cluster: ClusterOption = None,
    json: JsonOption = False,
) -> None:
    """Deploy a wheel of your application to all nodes, without a restart. Running tasks finish with the old
    code."""
    if bool(wheels) + back + installed + shows != 1:
        raise BadUsage("name a wheel, or --back, --installed or --list")
    api = connect_nodes(cluster)
    if shows:
        _show(api, json)
        return
    wanted, former = _next(api, back=back)
    private = read_signing_key(key)
    contents = dict(wheels_of(wheels or ()))
    if not back:
        wanted = replace(wanted, wheels=tuple(contents))
    files = {wheel.sha256: content for wheel, content in contents.items()}
    checked = api.post(
        "/v1/deployments/check", {**asdict(sign(wanted, private)), "wheels": files}, more_s=CHECK_S
    )
    answers = checked["nodes"].values()
    if wrong := [f"{node}: {each['error']}" for node, each in checked["nodes"].items() if each["error"]]:
        raise CliError("nothing was changed, because this code cannot run:\n  " + "\n  ".join(wrong))
    lost = {name for each in answers for name in each["lost"]}
    if lost and not back and not drop:
        raise CliError(
            f"nothing was changed, because this code does not have {', '.join(sorted(lost))}. If that is right, "
            "say --drop: their tasks become dead letters"
        )
    # After `deploy --back`, tasks wait if only the newer code had their handler. They keep waiting if this code
    # lacks the handler, too.
    lost |= set(former).difference(*(each["handlers"] for each in answers))
    awaited = () if drop else tuple(sorted(lost))
    wanted = replace(wanted, act="run", awaited=awaited)
    try:
        api.post("/v1/deployments", sign(wanted, private), more_s=CHECK_S)  # nodes may import the code again
    except Unanswered as error:
        if not error.maybe:
            raise
        note(f"{error}. A node may have taken the deployment, so this command waits for it")
    for node, why in checked["unreachable"].items():
        note(f"{node} gets the code when it returns ({why})")
    runs = _wait(api, wanted, sorted(checked["nodes"]), timeout)
    if lost:
        what = "become dead letters" if drop else "wait for the next deployment"
        note(f"this code does not have {', '.join(sorted(lost))}: tasks of them {what}")
    names = [node.node for node in runs]
    tell(
        {"number": wanted.number, "code": wanted.code, "nodes": names, "lost": sorted(lost)},
        json,
        f"deployment {wanted.number} ({wanted.code}) runs on {', '.join(names)}; "
        "tasks that had started finish with the old code",
    )


def _next(api: Api, *, back: bool) -> tuple[Deployment, tuple[str, ...]]:
    """Returns the next deployment, and the missing handlers for which tasks wait now. With ``back``, the
    deployment has the wheels of the previous code."""
    cluster_id, nodes = _ask(api)
    known = _history(nodes)
    have_run = {number for node in nodes for number in node.have_run}
    origin, wheels = way_back(known, have_run) if back else (None, ())
    wanted = Deployment(
        cluster_id=cluster_id,
        number=max(node.number for node in nodes) + 1,
        act="check",
        wheels=wheels,
        by=user_name(),
        at_ms=wall_ms(),
        back_to=origin,
    )
    return wanted, known[0].awaited if known else ()


def _ask(api: Api) -> tuple[str, list[DeployedCode]]:
    from oncekeeper.node.api import DeployedCode  # `certs` imports this module, and needs no part of a node

    answer = api.get("/v1/deployments")
    return answer["cluster_id"], msgspec.convert(answer["nodes"], list[DeployedCode])


def _history(nodes: Sequence[DeployedCode]) -> list[Deployment]:
    """Returns the deployments that the nodes keep, the newest first."""
    newest = max(nodes, key=lambda node: node.number)
    return [msgspec.json.decode(signed.text, type=Deployment) for signed in newest.signed]


def way_back(known: Sequence[Deployment], have_run: Container[int]) -> tuple[int, tuple[WheelFile, ...]]:
    """Returns the number and the wheels of the code that ran before. ``known``: the newest first.

    Deployments that never ran, or that `--back` has undone, do not count. So each `--back` goes one more step
    back, like "undo" in an editor."""
    done: list[tuple[int, tuple[WheelFile, ...]]] = []
    if known and known[-1].number == 1:
        done.append((0, ()))  # the application as it is installed
    for each in reversed(known):
        if each is not known[0] and each.number not in have_run:
            continue
        if each.back_to is not None:
            while done and done[-1][0] >= each.back_to:
                done.pop()
        done.append((each.origin, each.wheels))
    if len(done) > 1:
        return done[-2]
    if not known or known[0].origin == 0:
        raise CliError("there is no way back: the nodes run the application as it is installed")
    raise CliError(
        f"the nodes keep only the last {len(known)} deployments: deploy the old wheel again, or say --installed"
    )


def _wait(api: Api, wanted: Deployment, names: Sequence[str], timeout_s: float) -> list[DeployedCode]:
    """Waits until these nodes run the deployment, and returns their states."""
    began = time.monotonic()
    while True:
        try:
            states = [node for node in _ask(api)[1] if node.node in names]
        except Unanswered:
            states = []  # the deployment goes on without us; ask again
        newest = {node.node: _history([node])[:1] for node in states}
        if any(each.rank > wanted.rank for known in newest.values() for each in known):
            raise CliError("somebody has deployed other code meanwhile: see oncekeeper deploy --list")
        late = [node for node in states if node.runs != wanted.number or newest[node.node] != [wanted]]
        if states and not late:
            return states
        # A node keeps reporting its trouble with earlier code until it runs this deployment, and the import may
        # take long. So ignore trouble that is about other deployments.
        reasons = sorted({node.trouble for node in late if _is_about(node.trouble, wanted)})
        trouble = {why: [node.node for node in late if node.trouble == why] for why in reasons}
        if trouble and time.monotonic() - began > TROUBLE_S:
            said = [f"{', '.join(names)}: {why}" for why, names in trouble.items()]
            hint = "The old code goes on there. `oncekeeper logs` says more. To go back: oncekeeper deploy --back"
            raise CliError("\n".join([*said, hint]))
        if time.monotonic() - began > timeout_s:
            slow = ", ".join([node.node for node in late] or names)
            raise CliError(
                f"{slow} does not run it after {timeout_s:g} s, but may still change to it: "
                "see oncekeeper deploy --list"
            )
        time.sleep(POLL_S)


def _is_about(trouble: str, wanted: Deployment) -> bool:
    """Whether this note of a node (node/code/deployer.py) says why it does not run this deployment."""
    return trouble.startswith(f"deployment {wanted.number} (") or "has code that this node refuses" in trouble


def _show(api: Api, as_json: bool) -> None:
    _, nodes = _ask(api)
    rows: list[Mapping[str, Any]] = [
        {
            "number": each.number,
            "code": each.code + (f" (back to {each.back_to})" if each.back_to else ""),
            "by": each.by,
            "at": time_text(each.at_ms),
            "runs_on": [node.node for node in nodes if node.runs == each.number],
        }
        for each in _history(nodes)
    ]
    if as_json:
        trouble = {node.node: node.trouble for node in nodes if node.trouble}
        print_json({"deployments": rows, "trouble": trouble})
        return
    print_table(
        ("number", "code", "by", "at", "runs on"),
        [(*list(row.values())[:4], ", ".join(row["runs_on"])) for row in rows],
    )
    for node in nodes:
        if node.trouble:
            note(f"{node.node}: {node.trouble}")


# --- the key ------------------------------------------------------------------------------------------------------


def read_signing_key(path: Path) -> Ed25519PrivateKey:
    """Raises CliError if the file is missing, is no such key, or if others may read it."""
    try:
        if exposed := exposure(path.stat()):
            raise CliError(f"{path}: {exposed}; run: chmod 600 {shlex.quote(str(path))}")
        key = load_pem_private_key(read_pem(path, "PRIVATE KEY"), None)
    except OSError as error:
        raise BadUsage(
            f"key={path} cannot be read: {error.strerror}. Name another one with --key, or make one: "
            "oncekeeper certs deployer FILE"
        ) from None
    except (ValueError, TypeError) as error:
        raise BadUsage(f"key={path} cannot be used: {error}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise BadUsage(f"key={path} is no Ed25519 key; make one: oncekeeper certs deployer FILE")
    return key


def deployer(
    file: Annotated[Path, Argument(help="Where the private key goes. It must be on no node.")] = KEY_FILE,
    json: JsonOption = False,
) -> None:
    """Create a key that signs code for `oncekeeper deploy`, and print its public key."""
    if not file.exists():
        pem = Ed25519PrivateKey.generate().private_bytes(
            forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption()
        )
        write_atomically(file, pem, mode=0o600)
    public = b64encode(read_signing_key(file).public_key().public_bytes_raw()).decode()
    text = (
        f"{file} signs code. Keep it where you build your application, and on no node.\n"
        "On each machine of the cluster, let the nodes accept what it signs:\n\n"
        f"  oncekeeper certs accept {public}\n  oncekeeper cluster restart"
    )
    tell({"file": str(file), "public_key": public}, json, text)


def accept(
    key: Annotated[str, Argument(help="The public key that `certs deployer` printed.")],
    dir: DirOption = None,
    json: JsonOption = False,
) -> None:
    """Let this machine's nodes run code that this key signs, from their next start on."""
    cluster = open_cluster(directory_of(dir))
    if len(read_public_keys(key)) != 1:
        raise BadUsage("name one key")
    before = str(read_shared(cluster.dir / "cluster.json").get("deploy_keys", ""))
    keys = [each for each in items_in(before) if each != key] + [key]
    change_shared(cluster.dir, {"deploy_keys": ",".join(keys)})
    text = f"{len(keys)} keys may deploy code" if len(keys) > 1 else "this key may deploy code"
    tell(
        {"deploy_keys": keys},
        json,
        f"{text}, as soon as the nodes were restarted: oncekeeper cluster restart",
    )
