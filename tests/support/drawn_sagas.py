"""Workflows that are drawn from seeds, and then cancelled and retried. tests/support/saga_judge.py judges them.

A program is a tree of lists. It *declares* its undos, or has written them by hand as for release 0.3.0. Each step
has its place in the tree as its label, and appends what it does to a file. A "p" in a label says that other steps
may run beside it. Real nodes import a copy of this module, so it imports nothing of the tests.
"""

import asyncio
import os
import random
from contextlib import nullcontext, suppress
from pathlib import Path

from oncekeeper import App, Found, GiveUp, Letter, Retry, RunCancelled, StepFailed, current_task, workflows
from oncekeeper.declarations.task_options import TaskOptions

app = App("sagas", absent_after=0, retries=50, retry_delay=0.01, retry_delay_max=0.05)
FOLDER = "DRAWN_FOLDER"
_version = Path(__file__).with_name("version")
CODE = {"version": _version.read_text() if _version.exists() else "first"}
NAP_S = 0.2

# --- drawing ------------------------------------------------------------------------------------------------------


def draw(seed):
    """Returns whether the program declares its undos, whether it is async, and its rounds."""
    chance = random.Random(seed)
    declares = seed % 3 != 0
    is_async = seed % 2 == 1
    drawing = _Drawing(chance, declares)
    rounds = [drawing.block(2, is_async, True) for _ in range(chance.choice((1, 1, 2)))]
    # These show their faults best in a run that has declared and booked nothing yet.
    if chance.random() < 0.15:
        rounds[0].insert(0, drawing.overtaken())
    elif declares and chance.random() < 0.25:
        rounds[0].insert(0, ["goes_on", chance.choice(("shield", "saga"))])
    elif declares and chance.random() < 0.2:
        rounds[0].insert(0, ["holder", chance.random() < 0.5])
    return declares, is_async, rounds


class _Drawing:
    def __init__(self, chance, declares):
        self.chance = chance
        self.declares = declares

    def block(self, depth, is_async, is_top=False):
        return [self.statement(depth, is_async, is_top) for _ in range(self.chance.randint(1, 2) + is_top)]

    def overtaken(self):
        chance = self.chance
        return [
            "overtaken",
            chance.choice(("step", "child", *["waiting child"] * self.declares)),
            chance.choice(("timeout", "nap", "message")),
            chance.choice(("mark", *("call", "block") * self.declares)),
            chance.random() < 0.5,
        ]

    def statement(self, depth, is_async, is_top):
        chance = self.chance
        kinds = ["step"] * 6 + ["nap", "changed", "dunning", chance.choice(("raises", "pair", "report"))]
        kinds += ["commit"] * (self.declares and is_top) + ["beside", "overtaken"] * is_top
        kinds += ["lines"] * 2 * (self.declares and is_top and is_async)
        if depth:
            kinds += ["catch", "swallow", "hold", "hold", "child", "child"]
            kinds += ["saga", "saga", "twice"] if self.declares else ["by_hand"] * 4
            kinds += ["side"] * 3 * is_async
        match kind := chance.choice(kinds):
            case "step":
                ways = ["works"] * 5 + ["slow", "slow", "flaky", "unsure", "mended", "fails"]
                return [kind, chance.choice(ways + ["stubborn"] * self.declares)]
            case "child":
                return [kind, is_async := chance.random() < 0.5, self.block(depth - 1, is_async)]
            case "side":
                ways = ("gather", "group", "wait_for", "all") if self.declares else ("all",)
                return [kind, chance.choice(ways), *(self.block(depth - 1, True) for _ in range(2))]
            case "by_hand":
                ways = ("call", "submit", "stubborn", "child", *("gather", "group", "wait_for") * is_async)
                return [kind, chance.choice(ways), self.block(depth - 1, is_async)]
            case "twice":
                return [kind, chance.choice(("child", "block"))]
            case "overtaken":
                return self.overtaken()
            case "catch" | "swallow" | "hold" | "saga" | "beside" | "lines":
                return [kind, self.block(depth - 1, is_async)]
        return [kind]


# --- the steps ----------------------------------------------------------------------------------------------------


def lines_of(name):
    path = Path(os.environ[FOLDER], name)
    return [tuple(line.split()) for line in path.read_text().splitlines()] if path.exists() else []


def write(name, *words):
    with Path(os.environ[FOLDER], name).open("a") as file:
        file.write(" ".join(map(str, words)) + "\n")


def _attempt(name, label, way):
    task = current_task()
    is_first = not any(line[:2] == ("try", label) for line in lines_of(name))
    write(name, "try", label, task.id_text, task.fence, task.attempt)
    if way == "fails" or (way == "mended" and is_first):
        write(name, "failed", label)
        raise GiveUp(way)
    if way == "flaky" and is_first:
        raise Retry(way, after=NAP_S)


INLINE = {"inline": True} if "inline" in TaskOptions.__optional_keys__ else {}  # release 0.3.0 lacks it


def _booking(task_name):
    @app.task(name=task_name, on_doubt="check")
    def book(name: str, label: str, way: str) -> str:
        _attempt(name, label, way)
        write(name, "do", label)
        return label

    @book.check
    def is_booked(name: str, label: str, way: str):
        return ("do", label) in lines_of(name) and Found(label)

    @app.task(
        name=f"{task_name}_unsurely", on_doubt="rerun", retry_delay=NAP_S, retry_delay_max=NAP_S, **INLINE
    )
    def book_unsurely(name: str, label: str, way: str) -> str:
        """Its provider knows the label, and answers too late at first."""
        _attempt(name, label, way)
        if ("do", label) not in lines_of(name):
            write(name, "unsure", label)
            write(name, "do", label)
            raise TimeoutError
        return label

    return book, book_unsurely


BOOK = {True: _booking("book"), False: _booking("book_for_good")}


def _unbooking(task_name):
    @app.task(name=task_name, on_doubt="check")
    def unbook(name: str, label: str, way: str, result: str) -> None:
        assert result == label
        _attempt(name, f"undo-{label}", "mended" if way == "stubborn" else "works")
        write(name, "undo", label)

    @unbook.check
    def is_unbooked(name: str, label: str, way: str, result: str):
        return ("undo", label) in lines_of(name)

    return unbook


unbook = _unbooking("unbook")
unbook_undeclared = _unbooking("unbook_undeclared")


@app.task(on_doubt="rerun")
def unbook_if_booked(name: str, label: str, result: str | None = None) -> None:
    if ("do", label) in (lines := lines_of(name)) and ("undo", label) not in lines:
        write(name, "undo", label)


if hasattr(unbook, "undo"):  # so the programs that are written by hand also run on release 0.3.0
    BOOK[True][0].undo(unbook)
    BOOK[True][1].undo(unbook_if_booked)


@app.task(on_doubt="rerun", **INLINE)
def mark(name: str, words: list[str]) -> None:
    write(name, *words)


@app.task(on_doubt="rerun", **INLINE)
def pay_out(name: str, label: str) -> None:
    _attempt(name, label, "works")


@app.task(on_doubt="rerun")
def fence() -> int:
    return current_task().fence


@app.task(name="on_dead", on_doubt="rerun")
def on_dead(letter: Letter) -> None:
    write("letters", letter)


# --- the interpreter ----------------------------------------------------------------------------------------------


class Player:
    """In a plain function nothing here lets the coroutine wait. Each statement is a method."""

    def __init__(self, name, declares, is_async):
        self.name = name
        self.declares = declares
        self.is_async = is_async
        self.shield = workflows.shield if declares else nullcontext

    async def play(self, label, block):
        for at, (kind, *parts) in enumerate(block):
            await getattr(self, kind)(f"{label}{at}.", *parts)

    async def result(self, handle):
        return await handle.result_async() if self.is_async else handle.result()

    def start(self, label, way):
        task = BOOK[self.declares][way == "unsure"]
        return task.options(queue="slow" if way == "slow" else "default").submit(self.name, label, way)

    async def mark(self, *words):
        with self.shield():
            await self.result(mark.options(queue="slow").submit(self.name, [*words]))

    async def step(self, label, way):
        await self.result(self.start(label, way))

    async def nap(self, _):
        await asyncio.sleep(NAP_S) if self.is_async else workflows.sleep(NAP_S)

    async def changed(self, label):
        if CODE["version"] != "first" and workflows.changed(label):
            await self.step(label, "works")

    async def raises(self, label):
        raise LookupError(label)

    async def catch(self, label, block):
        try:
            await self.play(label, block)
        except StepFailed:
            write(self.name, "caught", label)

    async def swallow(self, label, block):
        try:
            await self.play(label, block)
        except Exception:  # noqa: BLE001 - it is the mistake that a cancel must survive
            write(self.name, "swallowed", label)

    async def hold(self, label, block):
        if self.declares:
            try:
                await self.mark("rent", label)
                await self.play(label, block)
            finally:
                await self.mark("release", label)
            return
        await self.mark("rent", label)
        try:
            await self.play(label, block)
        finally:
            await self.mark("release", label)

    async def saga(self, label, block):
        try:
            with workflows.saga():
                await self.play(label, block)
        except Exception:
            await self.mark("undone", label)
            raise

    async def twice(self, label, way):
        """Calls an undo by hand that the run would call, too."""
        with suppress(LookupError), workflows.saga() if way == "block" else nullcontext():
            await self.step(label, "works")
            write(self.name, "swallowed", label)
            raise LookupError
        if way == "child":
            await self.result(unbooks.submit(self.name, label, True))
        else:
            await self.unbook(label)

    async def unbook(self, label):
        """A person deletes this call if the run stops before it."""
        if not (("deleted", label) in lines_of(self.name) and workflows.changed(f"deleted {label}")):
            await self.result(unbook.submit(self.name, label, "works", label))

    async def holder(self, label, is_at_once):
        """At once or after a cancel, it calls an undo by hand that its open child owes."""
        held = f"{label}p0."
        child = holds.submit(self.name, held, self.is_async)
        await workflows.receive_async("booked") if self.is_async else workflows.receive("booked")
        if is_at_once:
            write(self.name, "swallowed", label)
            await self.unbook(held)
        try:
            await self.step(f"{label}p1.", "slow")
            await self.nap(label)
        except RunCancelled:
            with workflows.shield():
                if not is_at_once:
                    await self.unbook(held)
            raise
        await self.result(child)

    async def commit(self, label):
        workflows.commit()
        await self.mark("final", label)

    async def lines(self, label, block):
        """One line of an order commits, while the block of the other may still be open."""

        async def kept():
            await self.saga(f"{label}p0.", [["step", "works"]])
            await self.commit(f"{label}p0.z")

        dropped = self.saga(f"{label}p1.", [["step", "works"], ["nap"], *block, ["raises"]])
        await asyncio.gather(kept(), dropped, return_exceptions=True)

    async def goes_on(self, label, way):
        """Catches its cancel before it has declared anything, and then pays out."""
        try:
            await self.result(pay_out.submit(self.name, f"{label}0."))
            await self.nap(label)
        except RunCancelled:
            with getattr(workflows, way)():
                await self.result(mark.submit(self.name, ["unlock", label]))
        await self.result(pay_out.submit(self.name, f"{label}1."))

    async def overtaken(self, label, kind, news, refund, asks):
        """The order is refunded while its parcel is on the way, and then the parcel fails."""
        parcel = f"{label}p0."
        paid = f"{label}p1."
        if kind == "step":
            step = BOOK[self.declares][0].options(delay=3 * NAP_S).submit(self.name, parcel, "mended")
        else:
            block = [["nap"], ["nap"], *[["step", "works"]] * (kind != "child"), ["step", "mended"]]
            child = of_plain if kind == "child" else of_patient
            step = child.submit(self.name, self.declares, [block], parcel)
        with suppress(LookupError), workflows.saga() if refund == "block" else nullcontext():
            if refund != "mark":
                await self.step(paid, "works")
            await self._hear(news, step)
            write(self.name, "withdrawn", parcel, paid)
            raise LookupError
        if refund == "mark":
            await self.result(mark.submit(self.name, ["refund", paid]))
        elif refund == "call":
            await self.result(unbook.submit(self.name, paid, "works", paid))
        if asks:
            await self.result(step)

    async def _hear(self, news, step):
        if news == "nap":
            await self.nap(news)
        elif news == "message" and self.is_async:
            await workflows.receive_async("confirmed", timeout=NAP_S)
        elif news == "message":
            workflows.receive("confirmed", timeout=NAP_S)
        else:
            with suppress(TimeoutError):
                await step.result_async(timeout=NAP_S) if self.is_async else step.result(timeout=NAP_S)

    async def child(self, label, is_async, block):
        await self.result(
            (of_async if is_async else of_plain).submit(self.name, self.declares, [block], label)
        )

    async def beside(self, label, block):
        listener = listens.submit()
        await self.play(label, block)
        listener.send("stop")

    async def dunning(self, label):
        try:
            await self.step(label, "fails")
        except StepFailed:
            await self.result(duns.submit(self.name, self.declares, f"{label}d."))

    async def pair(self, label):
        """Two parcels fail, and the order is refunded."""
        steps = [self.start(f"{label}p{at}.", "mended") for at in range(2)]
        try:
            for step in steps:
                await self.result(step)
        except StepFailed:
            await self.mark("void", label)
            raise

    async def report(self, label):
        steps = [self.start(f"{label}p{at}.", way) for at, way in enumerate(("mended", "works"))]
        failure = None
        for step in steps:
            try:
                workflows.emit(await self.result(step))
            except StepFailed as error:
                failure = error
        if failure:
            raise failure

    async def side(self, label, way, *blocks):
        branches = [self.play(f"{label}p{at}.", block) for at, block in enumerate(blocks)]
        if way == "group":
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch)
        elif way == "wait_for":
            await asyncio.wait_for(asyncio.gather(*branches), 1.5 * NAP_S)
        else:
            for end in await asyncio.gather(*branches, return_exceptions=way == "all"):
                if end is not None:
                    raise end

    async def by_hand(self, label, way, block):
        await self.step(own := f"{label}h.", "works")
        try:
            await self.play(label, block)
        except StepFailed, RunCancelled, LookupError:
            await self._undo_by_hand(own, way)
            raise
        write(self.name, "kept", own)

    async def _undo_by_hand(self, label, way):
        async def undo():
            await self.result(unbook_undeclared.options(queue="slow").submit(self.name, label, way, label))

        if way == "submit":
            unbook_undeclared.options(queue="slow").submit(self.name, label, way, label)
        elif way == "child":
            await self.result(unbooks.submit(self.name, label))
        elif way == "gather":
            await asyncio.gather(undo())
        elif way == "wait_for":
            await asyncio.wait_for(undo(), 1e6)
        elif way == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(undo())
        else:
            await undo()

    async def rounds(self, workflow, rounds, label):
        try:
            await self.play(label or f"{9 - len(rounds)}.", rounds[0])
        except StepFailed, LookupError:
            if not label:
                write(self.name, "raised")
            raise
        if rounds[1:]:
            workflow.restart(self.name, self.declares, rounds[1:])


def _at_once(coroutine):
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("it has waited")


@app.workflow
def of_plain(name: str, declares: bool, rounds: list, label: str = "") -> None:
    _at_once(Player(name, declares, False).rounds(of_plain, rounds, label))


@app.workflow
async def of_async(name: str, declares: bool, rounds: list, label: str = "") -> None:
    await Player(name, declares, True).rounds(of_async, rounds, label)


@app.workflow(**{"if_failed": "wait"} if hasattr(unbook, "undo") else {})
def of_patient(name: str, declares: bool, rounds: list, label: str) -> None:
    _at_once(Player(name, declares, False).rounds(of_patient, rounds, label))


@app.workflow
def listens() -> None:
    workflows.receive("stop")


@app.workflow
def holds(name: str, label: str, is_parent_async: bool) -> None:
    _at_once(Player(name, True, False).step(label, "works"))
    (of_async if is_parent_async else of_plain).run(key=name).send("booked")
    workflows.sleep(3 * NAP_S)


@app.workflow
def duns(name: str, declares: bool, label: str) -> None:
    workflows.sleep(NAP_S)
    write(name, "woke", label)
    BOOK[declares][0](name, label, "works")


@app.workflow
def unbooks(name: str, label: str, declares: bool = False) -> None:
    if declares:
        _at_once(Player(name, True, False).unbook(label))
    else:
        unbook_undeclared(name, label, "works", label)
