"""Deployed code: wheels that the owner of a key has signed, and where a node keeps them.

A deployment says which wheels the cluster runs. Its number is signed with it, and each new one has a higher
number. So the nodes need no vote: the deployment with the highest number counts, no matter which node reports it,
and nobody can replay an old one. To go back, the owner of the key signs a new deployment with the old wheels.

The private key is on no node. ``deploy_keys`` has the public ones. A node ignores a deployment that none of these
keys has signed, even if it has accepted it earlier.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import io
import shutil
import stat
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

from oncekeeper.message.formats import too_new
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.node.cluster.files import ClusterError, write_atomically
from oncekeeper.text.cutting import quoted
from oncekeeper.text.lists import items_in

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DEPLOYED: Final = "deployed"
"""The folder in a node's directory."""
FORMAT: Final = 1
"""The format of all files in that folder. The file ``format`` there has this number."""
WHEELS_BYTES_MAX: Final = 40 * 1024 * 1024
"""The limit for all wheels together. In base64 they must fit into a request and an answer."""
UNPACKED_BYTES_MAX: Final = 400 * 1024 * 1024
FILES_MAX: Final = 20_000
KEPT: Final = 10
"""How many deployments a node keeps, for `deploy --back`."""
_PURPOSE: Final = b"oncekeeper deployment 1\n"
"""A prefix of each signed text, so that a signature for another purpose cannot pass as a deployment."""


class RefusedCode(ConfigError):
    """This code must not run here. The message says which rule it breaks."""


class OtherPlatform(RefusedCode):
    """A wheel was built for another Python or another kind of machine."""


class WheelFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    sha256: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]


class Deployment(msgspec.Struct, frozen=True, kw_only=True):
    """Which code the cluster runs. Without ``wheels``, that is the application as it is installed on each
    machine."""

    cluster_id: str
    number: int
    act: Literal["check", "run"]
    """"check" only lets the nodes try the code. So code never runs if the command stops after the check."""
    wheels: tuple[WheelFile, ...]
    by: str
    at_ms: int
    back_to: int | None = None
    """After `deploy --back`: the number under which these wheels ran first. 0 means the installed application."""
    awaited: tuple[str, ...] = ()
    """Handlers that `deploy --back` has removed. Their tasks wait for a deployment that has them."""

    @property
    def origin(self) -> int:
        return self.number if self.back_to is None else self.back_to

    @property
    def rank(self) -> tuple[int, int]:
        """The deployment with the highest rank counts. The time breaks a tie: two people may use the same number
        while the nodes cannot reach each other."""
        return self.number, self.at_ms

    @property
    def code(self) -> str:
        """Names the code for people, such as "shop-1.4.2"."""
        return ", ".join("-".join(wheel.name.split("-")[:2]) for wheel in self.wheels) or "as installed"


class Signed(msgspec.Struct, frozen=True):
    text: bytes
    signature: bytes


def sign(deployment: Deployment, key: Ed25519PrivateKey) -> Signed:
    text = msgspec.json.encode(deployment)
    return Signed(text, key.sign(_PURPOSE + text))


def read_public_keys(text: str) -> list[bytes]:
    """Raises ConfigError if the setting ``deploy_keys`` is wrong."""
    keys = []
    for each in items_in(text):
        try:
            key = base64.b64decode(each, validate=True)
        except binascii.Error:
            key = b""
        if len(key) != 32:
            raise ConfigError(
                f"deploy_keys: {quoted(each, 60)} must be a key as `oncekeeper certs deployer` prints it",
                "deploy_keys",
            )
        keys.append(key)
    return keys


def verify(signed: Signed, keys: Iterable[bytes], cluster_id: str) -> Deployment:
    """Returns what was signed. Raises RefusedCode if none of the keys has signed it, for this cluster."""
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    for key in keys:
        with suppress(InvalidSignature):
            Ed25519PublicKey.from_public_bytes(key).verify(signed.signature, _PURPOSE + signed.text)
            break
    else:
        raise RefusedCode("signature: no key in deploy_keys has signed this code", "signature")
    try:
        deployment = msgspec.json.decode(signed.text, type=Deployment)
    except msgspec.DecodeError as error:
        raise RefusedCode(
            f"text: was signed, but is no deployment that this release knows: {error}"
        ) from error
    if deployment.cluster_id != cluster_id:
        raise RefusedCode(
            f"cluster_id: this was signed for the cluster {deployment.cluster_id}, and this one is {cluster_id}",
            "cluster_id",
        )
    return deployment


# --- wheels -------------------------------------------------------------------------------------------------------


def unpack(wheels: Mapping[str, bytes], target: Path) -> None:
    """Unpacks wheels into a new directory, from which Python can import them. Nothing of them is run.

    Raises RefusedCode, which names the wheel and the rule."""
    size = files = 0
    for name, content in wheels.items():
        _check_platform(name)
        try:
            with zipfile.ZipFile(io.BytesIO(content)) as archive:
                for entry in archive.infolist():
                    size = size + entry.file_size
                    files += 1
                    if size > UNPACKED_BYTES_MAX or files > FILES_MAX:
                        raise RefusedCode(
                            f"{name}: unpacked, the wheels have more than {UNPACKED_BYTES_MAX} bytes "
                            f"or {FILES_MAX} files"
                        )
                    if (relative := _installed_path(name, entry)) is not None:
                        _extract(archive, entry, target / relative)
        except FileExistsError as error:
            raise RefusedCode(f"{name}: {Path(error.filename).relative_to(target)} is there twice") from error
        except (zipfile.BadZipFile, zlib.error, NotImplementedError, RuntimeError, EOFError) as error:
            raise RefusedCode(f"{name}: is no wheel, or a damaged one: {error}") from error


def _extract(archive: zipfile.ZipFile, entry: zipfile.ZipInfo, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with archive.open(entry) as source, path.open("xb") as file:
        shutil.copyfileobj(source, file)


def _check_platform(name: str) -> None:
    from packaging.tags import sys_tags
    from packaging.utils import InvalidWheelFilename, parse_wheel_filename

    try:
        *_, tags = parse_wheel_filename(name)
    except InvalidWheelFilename as error:
        raise RefusedCode(f"{quoted(name, 100)}: is not the name of a wheel: {error}") from error
    if tags.isdisjoint(known := list(sys_tags())):
        raise OtherPlatform(f"{name}: is for another platform; this machine takes wheels for {known[0]}")


def fits_platform(deployment: Deployment) -> bool:
    """Whether this Python can use all wheels of the deployment."""
    try:
        for wheel in deployment.wheels:
            _check_platform(wheel.name)
    except RefusedCode:
        return False
    return True


def _installed_path(name: str, entry: zipfile.ZipInfo) -> PurePosixPath | None:
    """Returns where a file of a wheel goes; None if Python does not import it."""
    path = PurePosixPath(entry.filename)
    if path.is_absolute() or ".." in path.parts or "\\" in entry.filename or not path.parts:
        raise RefusedCode(f"{name}: {quoted(entry.filename, 100)} leads out of the wheel")
    mode = entry.external_attr >> 16
    if stat.S_IFMT(mode) not in (0, stat.S_IFREG, stat.S_IFDIR):
        raise RefusedCode(f"{name}: {quoted(entry.filename, 100)} is a link or a device, and must be a file")
    if entry.is_dir():
        return None
    top, *rest = path.parts
    if top.endswith(".data"):
        # Programs, headers and manual pages have no use here.
        if len(rest) < 2 or rest[0] not in ("purelib", "platlib"):
            return None
        path = PurePosixPath(*rest[1:])
    if path.parts[0] == "oncekeeper":
        raise RefusedCode(f"{name}: has a package `oncekeeper`, and the nodes have their own")
    return path


# --- what a node keeps --------------------------------------------------------------------------------------------


class BundleStore:
    """The newest deployments and their wheels, on this node's disk."""

    def __init__(self, directory: Path, keys: Iterable[bytes], cluster_id: str) -> None:
        self._dir = directory
        self._keys = tuple(keys)
        self._cluster_id = cluster_id
        self.signed: list[Signed] = []
        self.deployments: list[Deployment] = []
        """The newest first."""
        self.withdrawn = ""
        """The code that ran here last, if its key was taken out of ``deploy_keys`` since."""
        (directory / "wheels").mkdir(mode=0o700, parents=True, exist_ok=True)
        _check_format(directory / "format")
        # Code is unpacked again at each start, because a power cut may have left half of a file.
        shutil.rmtree(directory / "code", ignore_errors=True)
        self.have_run: list[int] = []
        """The numbers of the deployments with which workers have started here, the last one at the end."""
        with suppress(FileNotFoundError, msgspec.DecodeError):
            self.have_run = msgspec.json.decode((directory / "have-run.json").read_bytes(), type=list[int])
        with suppress(FileNotFoundError):
            self._load(directory / "deployments.json")

    def _load(self, path: Path) -> None:
        try:
            kept = msgspec.json.decode(path.read_bytes(), type=list[Signed])
            newest = [msgspec.json.decode(signed.text, type=Deployment) for signed in kept[:1]]
        except msgspec.DecodeError as error:
            raise ClusterError(
                f"{path}: is damaged ({error}); delete it, and the node asks the others"
            ) from error
        for signed in kept:
            with suppress(RefusedCode):  # its key was taken out of deploy_keys
                self.deployments.append(verify(signed, self._keys, self._cluster_id))
                self.signed.append(signed)
        if newest and newest != self.deployments[:1] and newest[0].wheels:
            self.withdrawn = newest[0].code

    def note_run(self, number: int) -> None:
        """Notes that workers have started with this deployment; 0: with the installed application."""
        if self.have_run[-1:] != [number]:
            self.have_run = [*self.have_run, number][-2 * KEPT :]
            write_atomically(self._dir / "have-run.json", msgspec.json.encode(self.have_run))

    @property
    def newest(self) -> Deployment | None:
        return self.deployments[0] if self.deployments else None

    def verify(self, signed: Signed, act: str) -> Deployment:
        """Returns the deployment. Raises RefusedCode if it may not run here."""
        deployment = verify(signed, self._keys, self._cluster_id)
        if deployment.act != act:
            raise RefusedCode(f"act={deployment.act} was signed, and not act={act}", "act")
        return deployment

    def keep(self, signed: Signed, deployment: Deployment) -> None:
        """Stores the newest deployment. Deletes the wheels that no kept deployment needs."""
        texts = [signed, *self.signed]
        deployments = [deployment, *self.deployments]
        if len(deployments) > KEPT:
            # The workers need the code that ran last until newer code has started, and that may fail many times.
            oldest = -2 if deployments[-1].number in self.have_run[-1:] else -1
            del texts[oldest], deployments[oldest]
        self.signed = texts
        self.deployments = deployments
        write_atomically(self._dir / "deployments.json", msgspec.json.encode(self.signed), mode=0o600)
        self.withdrawn = ""
        self.forget_others(deployment)

    def forget_others(self, checked: Deployment) -> None:
        """Deletes what neither this deployment nor one that is kept needs."""
        needed = [checked, *self.deployments]
        wheels = {wheel.sha256 for each in needed for wheel in each.wheels}
        for path in (self._dir / "wheels").iterdir():
            if path.name not in wheels:
                path.unlink(missing_ok=True)
        if (code := self._dir / "code").exists():
            names = {_name(each) for each in needed}
            for path in code.iterdir():
                if path.name not in names:
                    shutil.rmtree(path, ignore_errors=True)

    def lacks(self, deployment: Deployment) -> list[WheelFile]:
        return [wheel for wheel in deployment.wheels if self.wheel(wheel.sha256) is None]

    def wheel_path(self, sha256: str) -> Path:
        return self._dir / "wheels" / sha256

    def wheel(self, sha256: str) -> bytes | None:
        """Returns the content of a wheel; None if it is not here, or damaged."""
        try:
            content = self.wheel_path(sha256).read_bytes()
        except FileNotFoundError:
            return None
        return content if hashlib.sha256(content).hexdigest() == sha256 else None

    def add_wheel(self, wheel: WheelFile, content: bytes) -> None:
        """Raises RefusedCode if this is not the content that was signed."""
        if len(content) > WHEELS_BYTES_MAX:
            raise RefusedCode(
                f"{wheel.name}: has {len(content)} bytes, and all wheels together may have {WHEELS_BYTES_MAX}"
            )
        if hashlib.sha256(content).hexdigest() != wheel.sha256:
            raise RefusedCode(f"{wheel.name}: is not the file that was signed: its SHA-256 differs", "wheels")
        write_atomically(self.wheel_path(wheel.sha256), content, mode=0o600)

    def code_of(self, deployment: Deployment) -> str:
        """Returns the directory with the unpacked code; "" if there are no wheels. All of them must be here."""
        if not deployment.wheels:
            return ""
        target = self._dir / "code" / _name(deployment)
        if not target.exists():
            draft = target.with_suffix(".new")
            shutil.rmtree(draft, ignore_errors=True)
            draft.mkdir(parents=True)
            unpack({wheel.name: self.wheel(wheel.sha256) or b"" for wheel in deployment.wheels}, draft)
            draft.rename(target)
        return str(target)


def _check_format(path: Path) -> None:
    """Raises ConfigError if a newer release has written the folder."""
    try:
        found = path.read_bytes().strip()
    except FileNotFoundError:
        with suppress(OSError):  # the disk is full, and a folder without the file has format 1, too
            write_atomically(path, f"{FORMAT}\n")
        return
    if why := too_new(int(found), FORMAT) if found.isdigit() else "must hold a whole number":
        raise ConfigError(f"{path}: {why}")


def _name(deployment: Deployment) -> str:
    """Returns the same name for all deployments of the same wheels."""
    return hashlib.sha256(msgspec.json.encode(deployment.wheels)).hexdigest()[:32]


def deployed_code(node_dir: Path, keys: Iterable[bytes], cluster_id: str) -> Deployment | None:
    """Returns the deployment that a node runs; None if it runs the application as installed on the machine."""
    keys = tuple(keys)
    with suppress(OSError, msgspec.DecodeError):
        kept = msgspec.json.decode((node_dir / DEPLOYED / "deployments.json").read_bytes(), type=list[Signed])
        for signed in kept:
            with suppress(RefusedCode):
                newest = verify(signed, keys, cluster_id)
                return newest if newest.wheels else None
    return None


def wheels_of(paths: Iterable[Path]) -> Iterator[tuple[WheelFile, bytes]]:
    """Reads files that somebody wants to deploy. Raises RefusedCode if they are too large."""
    size = 0
    for path in paths:
        try:
            content = path.read_bytes()
        except OSError as error:
            raise RefusedCode(f"{path}: cannot be read: {error.strerror}") from error
        size += len(content)
        if size > WHEELS_BYTES_MAX:
            raise RefusedCode(
                f"{path.name}: the wheels have more than {WHEELS_BYTES_MAX} bytes together: install large packages "
                "on the nodes instead"
            )
        yield WheelFile(path.name, hashlib.sha256(content).hexdigest()), content
