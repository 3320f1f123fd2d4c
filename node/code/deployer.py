"""Brings deployed code to this node: takes it from a person or another node, tries it, and changes the workers.

The deployment with the highest number counts (node/cluster/bundles.py). A node hears of it from the node that a
person asked. If it was down then, it learns it by asking the others. A node accepts deployments only if
``deploy_keys`` is set.

The numbers are signed, so the nodes need not vote about code. The node starts new worker processes, and when they
have imported the application, the old ones finish their tasks and end.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, Final

import msgspec
from attrs import define, field

from oncekeeper.node.api import CodeCheck, DeployedCode, PeerUnreachable
from oncekeeper.node.cluster.bundles import (
    BundleStore,
    Deployment,
    OtherPlatform,
    RefusedCode,
    Signed,
    WheelFile,
)
from oncekeeper.node.cluster.files import ClusterError
from oncekeeper.node.cluster.settings import NodeConfig
from oncekeeper.node.code.trial import Tried, try_code
from oncekeeper.node.effects.other_nodes import waits_note
from oncekeeper.node.pools.events import WorkerStartError
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.worker.messages import HandlerInfo

_log = logging.getLogger("oncekeeper.node")

POLL_S: Final = 5.0
ASK_MS: Final = 1_500
FETCH_MS: Final = 30_000
AGAIN_S: Final = 60.0
"""How long the node waits before it tries code again that it could not use."""
EXPECTED_S: Final = 60.0
"""How long after a check tasks of new handlers wait for the deployment."""
NOTE: Final = "deployed code"
BACK_TO_OLD_PYTHON: Final = (
    "This wheel is deployed, so the node cannot start. If you have changed to a new Python, install the "
    "application in the old and the new environment on every machine. Start the nodes in the old one, and run "
    "`oncekeeper deploy --installed`. Then change to the new one again"
)


@contextmanager
def _stored() -> Iterator[None]:
    """Raises RefusedCode if the code cannot be written to the disk."""
    try:
        yield
    except (ClusterError, OSError) as error:
        raise RefusedCode(f"this node cannot store the code: {error}") from error


@define(eq=False, slots=False)
class Deployer:
    """``check_handlers`` returns why this node could not run an application with these handlers; "" if it could."""

    _config: NodeConfig
    _store: BundleStore
    _pools: WorkerPools
    _ask_peer: Callable[..., Awaitable[Any]]
    _others: Collection[str]
    _notes: dict[str, str]
    _check_handlers: Callable[[Mapping[str, HandlerInfo]], str]

    runs: Deployment | None = field(default=None, init=False)
    """The deployment whose code new workers run."""
    _tried: dict[str, Tried] = field(factory=dict, init=False)
    """The result of the last trial, by the directory of the code."""
    _expected: frozenset[str] = field(default=frozenset(), init=False)
    _expected_until_s: float = field(default=0.0, init=False)
    _failed: tuple[int, float] = field(default=(0, 0.0), init=False)
    """The number of a deployment that could not be used here, and until when it is not tried again."""
    _changed: asyncio.Event = field(factory=asyncio.Event, init=False)
    _lock: asyncio.Lock = field(factory=asyncio.Lock, init=False)
    """Is held while the store is changed."""

    # --- what the node asks -----------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Finds out which code the workers must start with. Call it before they start."""
        run_elsewhere = await asyncio.gather(*(self._learn_from(node) for node in sorted(self._others)))
        self._tell_withdrawn()
        first = self._store.newest
        if first is None:
            return
        if self._store.have_run and first.number not in run_elsewhere:
            # Begin with code that has worked here. The newest code may fail to start, and that must not stop the
            # node. ``follow`` tries the newest code later.
            last = self._store.have_run[-1]
            first = next((each for each in self._store.deployments if each.number == last), first)
            if last == 0:
                return
        if lacking := await self._fetch(first):
            raise WorkerStartError(
                f"{lacking[0].name} of deployment {first.number} is damaged or missing, and no other node has it: "
                f"copy it to {self._store.wheel_path(lacking[0].sha256)}"
            )
        try:
            await self._change_workers(first)
        except OtherPlatform as error:
            raise OtherPlatform(f"{error}. {BACK_TO_OLD_PYTHON}") from error

    async def follow(self) -> None:
        """Runs until it is cancelled. Call it when workers have started."""
        self._note_run()
        for turn in count():
            self._changed.clear()
            newest = self._store.newest
            if newest is not None and self.is_behind:
                try:
                    await self._change_workers(newest)
                    self._note_run()
                except (WorkerStartError, RefusedCode, ClusterError, OSError) as error:
                    self._complain(newest, error)
            try:
                async with asyncio.timeout(POLL_S):
                    await self._changed.wait()
            except TimeoutError:
                if others := sorted(self._others):
                    await self._learn_from(others[turn % len(others)])

    @property
    def is_behind(self) -> bool:
        """Whether the workers are about to change to newer code."""
        return self._store.newest is not self.runs

    def expects(self, handler: str) -> bool:
        """Whether code that is about to come has this handler, or may have it."""
        if self.is_behind:
            return True
        newest = self._store.newest
        if asyncio.get_running_loop().time() < self._expected_until_s and handler in self._expected:
            return True
        if self._store.withdrawn:
            why = f"{self._store.withdrawn} was withdrawn, and may have it"
        elif newest is not None and handler in newest.awaited:
            why = "the code to which the cluster went back lacks it"
        else:
            return False
        self._notes[waits_note(handler)] = f"tasks of {handler!r} wait for the next deployment: {why}"
        return True

    # --- what people and other nodes ask ----------------------------------------------------------------------

    def state(self) -> DeployedCode:
        newest = self._store.newest
        runs = self.runs
        return DeployedCode(
            self._config.node_id,
            newest.number if newest else 0,
            runs.number if runs else 0,
            runs.code if runs else "",
            self._notes.get(NOTE, ""),
            tuple(self._store.signed),
            tuple(self._store.have_run),
        )

    def wheel(self, sha256: str) -> bytes | None:
        return self._store.wheel(sha256)

    async def check(self, signed: Signed, wheels: Mapping[str, bytes], source: str) -> CodeCheck:
        """Tries code without running it. ``source``: a node that has the wheels which are not given.

        Raises RefusedCode if it was not signed, or is damaged."""
        deployment = self._store.verify(signed, "check")
        self._refuse_old(signed, deployment)
        async with self._lock:
            with _stored():
                await asyncio.to_thread(self._store.forget_others, deployment)
                for wheel in deployment.wheels:
                    if wheel.sha256 in wheels:
                        await asyncio.to_thread(self._store.add_wheel, wheel, wheels[wheel.sha256])
                tried = await self._try(deployment, source)
        names = frozenset(info.name for info in tried.handlers)
        return CodeCheck(tried.error, sorted(names), sorted(self._pools.handlers.keys() - names))

    async def run(self, signed: Signed) -> None:
        """Lets the workers change to code that was checked. Raises RefusedCode. Asking twice is safe."""
        deployment = self._store.verify(signed, "run")
        if signed in self._store.signed:
            return
        self._refuse_old(signed, deployment)
        with _stored():
            await self._take(signed, deployment, "")

    def _refuse_old(self, signed: Signed, deployment: Deployment) -> None:
        newest = self._store.newest
        if newest is not None and deployment.number <= newest.number:
            raise RefusedCode(
                f"number={deployment.number} must be above {newest.number}, which {newest.by} deployed: an old "
                "deployment cannot come back, and of two at the same time only one counts",
                "number",
            )

    # --- steps ------------------------------------------------------------------------------------------------

    async def _take(self, signed: Signed, deployment: Deployment, source: str) -> None:
        """Accepts a deployment, if its code can be loaded here."""
        async with self._lock:
            tried = await self._try(deployment, source)
            if tried.error:
                raise RefusedCode(tried.error)
            newest = self._store.newest
            if newest is None or newest.rank < deployment.rank:
                await asyncio.to_thread(self._store.keep, signed, deployment)
                self._changed.set()

    async def _try(self, deployment: Deployment, source: str) -> Tried:
        if lacking := await self._fetch(deployment, source):
            raise RefusedCode(f"{lacking[0].name} is not on the nodes any more: deploy it again", "wheels")
        code_dir = await asyncio.to_thread(self._store.code_of, deployment)
        if not self._config.app:
            return Tried()  # this node runs no tasks
        tried = self._tried.get(code_dir)
        if tried is None or tried.error or not code_dir:
            tried = await asyncio.to_thread(try_code, self._config.app, str(self._config.app_dir), code_dir)
            if not tried.error and (
                why := self._check_handlers({info.name: info for info in tried.handlers})
            ):
                tried = Tried(error=why)
            self._tried = {code_dir: tried}
        if not tried.error:
            self._expected = frozenset(info.name for info in tried.handlers)
            self._expected_until_s = asyncio.get_running_loop().time() + EXPECTED_S
        return tried

    async def _fetch(self, deployment: Deployment, source: str = "") -> list[WheelFile]:
        """Gets the wheels that this node lacks from ``source``, or from any other node.

        Returns those that are still missing."""
        lacking = await asyncio.to_thread(self._store.lacks, deployment)
        for node in [source] if source else sorted(self._others):
            for wheel in lacking:
                path = f"/v1/deployments/wheel?sha256={wheel.sha256}"
                with suppress(PeerUnreachable, LookupError, msgspec.ValidationError, RefusedCode):
                    answer = await self._ask_peer(node, "GET", path, timeout_ms=FETCH_MS)
                    if answer.status == 200:
                        content = msgspec.convert(answer.body["content"], bytes)
                        await asyncio.to_thread(self._store.add_wheel, wheel, content)
            if lacking:
                lacking = await asyncio.to_thread(self._store.lacks, deployment)
        return lacking

    async def _learn_from(self, node: str) -> int:
        """Takes the newest deployment of another node, if it is newer than ours. Returns the number of the one that
        runs there; 0 if there is none."""
        try:
            answer = await self._ask_peer(node, "GET", "/v1/deployments?local=1", timeout_ms=ASK_MS)
            if answer.status != 200:
                return 0
            state = msgspec.convert(answer.body["nodes"][0], DeployedCode)
        except PeerUnreachable, LookupError, msgspec.ValidationError:
            return 0
        if state.signed and state.signed[0] not in self._store.signed:
            await self._learn(state)
        return state.runs

    async def _learn(self, state: DeployedCode) -> None:
        try:
            for signed in state.signed:
                deployment = self._store.verify(signed, "run")
                # A new machine begins with the code that runs elsewhere, which may be older than the newest.
                if self._store.have_run or deployment.number == state.runs:
                    break
            else:
                return
        except RefusedCode as error:
            self._notes[NOTE] = f"{state.node} has code that this node refuses: {error}"
            return
        newest = self._store.newest
        if (newest is not None and newest.rank >= deployment.rank) or self._has_failed(deployment):
            return
        try:
            await self._take(signed, deployment, state.node)
        except (RefusedCode, ClusterError, OSError) as error:
            self._failed = deployment.number, asyncio.get_running_loop().time() + AGAIN_S
            self._complain(deployment, error)

    async def _change_workers(self, deployment: Deployment) -> None:
        code_dir = await asyncio.to_thread(self._store.code_of, deployment)
        if self._config.app:
            await self._pools.change(code_dir)
        self.runs = deployment
        self._notes.pop(NOTE, None)
        self._tell_withdrawn()
        _log.info("deployment %d (%s) runs now", deployment.number, deployment.code)

    def _tell_withdrawn(self) -> None:
        if code := self._store.withdrawn:
            rule = "deploy_keys has no key that signed it: deploy it again"
            self._notes[NOTE] = f"{code} does not run any more, because {rule}"

    def _note_run(self) -> None:
        try:
            self._store.note_run(self.runs.number if self.runs else 0)
        except ClusterError as error:
            # This does no harm: after a restart, the node begins with older code, and then changes to this code.
            _log.warning("%s", error)

    def _has_failed(self, deployment: Deployment) -> bool:
        number, until_s = self._failed
        return number == deployment.number and asyncio.get_running_loop().time() < until_s

    def _complain(self, deployment: Deployment, error: Exception) -> None:
        first, *trace = str(error).splitlines() or [type(error).__name__]
        text = f"deployment {deployment.number} ({deployment.code}) does not run here: {first}"
        if self._notes.get(NOTE) != text:
            self._notes[NOTE] = text
            _log.error("%s", "\n".join([text, *trace]))
