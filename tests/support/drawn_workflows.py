"""Workflows that are drawn from seeds, and what each must do: the same program, run as plain Python.

A program is a tree of lists, and the argument of one of two workflows that interpret it. Each step has a label that
depends on all results before it, and appends that to a file. So a step that is repeated, skipped, or fed a wrong
value shows in the file. Real nodes import a copy of this module, so it imports nothing of the tests.
"""

import asyncio
import json
import os
import random
import time
import zlib
from collections import Counter
from functools import partial
from pathlib import Path

from oncekeeper import App, Found, GiveUp, Retry, StepFailed, current_task, workflows
from oncekeeper.submits import inherited

app = App("drawn", absent_after=0)
FOLDER = "DRAWN_FOLDER"
_version = Path(__file__).with_name("version")
CODE = {"version": _version.read_text() if _version.exists() else "first"}
""""second" has a new step behind ``changed``. "misfit" has one without, in runs that have passed that place."""


class Declined(workflows.StepError):
    def __init__(self, code):
        self.code = code


def mix(*values):
    return zlib.crc32(repr(values).encode())


# --- drawing ------------------------------------------------------------------------------------------------------


def draw(seed):
    """Returns the rounds of a program. The run restarts between two rounds."""
    chance = random.Random(seed)
    return [_block(chance, 3, is_main=True, may_fail=False) for _ in range(chance.choice((1, 1, 2, 3)))]


def _block(chance, depth, is_main, may_fail, is_alone=True):
    """``is_main``: it gets messages, and emits. ``may_fail``: a failure is caught. ``is_alone``: nothing runs
    beside."""
    block = [_statement(chance, depth, is_main, may_fail, is_alone) for _ in range(chance.randint(1, 3))]
    return [*block, ["step", "works"]] if depth == 3 else block


def _statement(chance, depth, is_main, may_fail, is_alone):
    def block(**other):
        return _block(
            chance, depth - 1, **{"is_main": is_main, "may_fail": may_fail, "is_alone": is_alone} | other
        )

    kinds = ["step", "step", "many", "sleep", "timeout", "chance", "changed"]
    kinds += ["message", "message", "race", "emit"] * is_main
    kinds += ["if", "loop", "try", "side", "all", "child"] * 2 * bool(depth)
    match kind := chance.choice(kinds):
        case "step":
            ways = [
                "works",
                "works",
                "flaky",
                *["fails"] * 2 * may_fail,
                *["mended"] * (is_alone and not may_fail),
            ]
            return [kind, chance.choice(ways)]
        case "many" | "sleep" | "timeout" | "race":
            return [kind, chance.choice((2, 3, 5) if kind == "many" else (0, 1, 2, 5, 40))]
        case "if":
            return [kind, block(), block()]
        case "loop":
            return [kind, chance.randint(1, 3), block()]
        case "try":
            return [kind, block(may_fail=True), block()]
        case "side":
            return [kind, *(block(is_main=False, is_alone=False) for _ in range(chance.randint(2, 3)))]
        case "all":
            branch = {"is_main": False, "may_fail": False, "is_alone": is_alone and not may_fail}
            text = json.dumps([block(**branch) for _ in range(chance.randint(2, 4))])
            # No retry repeats a step that was open while the function answered a failure or a time.
            has_news = any(each in text for each in ("fails", "sleep", "timeout"))
            return [kind, *json.loads(text.replace("mended", "works") if has_news else text)]
        case "child":
            return [kind, chance.random() < 0.5, block(is_main=False)]
    return [kind]


# --- the interpreter ----------------------------------------------------------------------------------------------


async def interpret(world, block, value):
    for at, (kind, *parts) in enumerate(block):
        value = mix(value, at, await _carry_out(world, kind, parts, mix(value, at)))
    return value


async def _carry_out(world, kind, parts, value):
    match kind:
        case "if":
            return await interpret(world, parts[value % 2], value)
        case "loop":
            return [await interpret(world, parts[1], mix(value, turn)) for turn in range(parts[0])]
        case "try":
            try:
                return await interpret(world, parts[0], value)
            except Declined as declined:
                return await interpret(world, parts[1], value + declined.code)
            except StepFailed:
                return await interpret(world, parts[1], value + 1)
        case "side":
            ends = await world.side([interpret(world, each, mix(value, at)) for at, each in enumerate(parts)])
            for failure in (each for each in ends if isinstance(each, BaseException)):
                raise failure
            return ends
        case "all":
            return await world.all(
                [partial(interpret, world, each, mix(value, at)) for at, each in enumerate(parts)]
            )
    return await getattr(world, kind)(value, *parts)


def _at_once(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it has waited")


class Expected:
    """Runs a program as plain Python, and notes what it does, and which messages it needs."""

    def __init__(self, rounds):
        self.effects = Counter()
        self.items = []
        self.messages = []
        self.result = 0
        for block in rounds:
            self.result = _at_once(interpret(self, block, self.result))

    async def step(self, label, way):
        if way == "fails":
            raise Declined(label) if label % 2 else StepFailed("effect", "it fails")
        self.effects[label] += 1
        return mix(label)

    async def many(self, label, count):
        return sum([await self.step(label + at, "works") for at in range(count)])

    async def side(self, coroutines):
        ends = []
        for each in coroutines:
            try:
                ends.append(await each)
            except (StepFailed, Declined) as failure:
                ends.append(failure)
        return ends

    async def all(self, branches):
        return [await each() for each in branches]

    async def child(self, value, is_async, block):
        return await interpret(self, block, value)

    async def message(self, value, _days=0):
        self.messages.append(value)
        return value

    async def emit(self, value):
        self.items += [value, [value, 0], [value, 1]]

    async def _holds(self, *_):
        return True

    race = message
    sleep = timeout = chance = changed = _holds


class InWorkflow:
    """Nothing here lets a coroutine wait, so a plain function can use it. ``day_s``: how long a day is."""

    side = Expected.side
    all = Expected.all

    def __init__(self, name, day_s):
        self.name = name
        self.day_s = day_s

    async def result(self, handle):
        return handle.result()

    async def receive(self, name, timeout=None):
        return workflows.receive(name, int, timeout=timeout)

    async def pause(self, seconds):
        workflows.sleep(seconds)

    async def step(self, label, way):
        return await self.result(effect.submit(self.name, label, way))

    async def many(self, label, count):
        steps = [effect.submit(self.name, label + at, "works") for at in range(count)]
        total = 0
        while steps:
            steps.remove(step := workflows.first(steps))
            total += await self.result(echo.submit(step.result()))
        return total

    async def child(self, value, is_async, block):
        return await self.result(
            (of_async if is_async else of_plain).submit(self.name, [block], self.day_s, value)
        )

    async def message(self, _):
        return await self.receive("m")

    async def race(self, _, days):
        """Either the message or the timeout wins, and the message is not lost."""
        got = await self.receive("m", days * self.day_s)
        return await self.receive("m") if got is None else got

    async def sleep(self, _, days):
        began = workflows.now()
        await self.pause(days * self.day_s)
        return (workflows.now() - began).total_seconds() >= days * self.day_s - 0.002

    async def timeout(self, _, days):
        return await self.receive("never", days * self.day_s) is None

    async def chance(self, _):
        return await self.result(echo.submit(drawn := workflows.uuid4().int % 1000)) == drawn

    async def changed(self, value):
        is_new = CODE["version"] != "first" and workflows.changed(f"at {value}")
        return not is_new or await self.result(echo.submit(7)) == 7

    async def emit(self, value):
        workflows.emit(value)
        await self.result(talk.submit(value))

    async def play(self, workflow, rounds, value):
        if CODE["version"] == "misfit" and inherited.workflow.get().history.decisions:
            await self.step(0, "works")
        value = await interpret(self, rounds[0], value)
        return workflow.restart(self.name, rounds[1:], self.day_s, value) if rounds[1:] else value


class InAsyncWorkflow(InWorkflow):
    async def result(self, handle):
        return await handle.result_async()

    async def receive(self, name, timeout=None):
        return await workflows.receive_async(name, int, timeout=timeout)

    async def pause(self, seconds):
        await workflows.sleep_async(seconds)

    async def side(self, coroutines):
        return await asyncio.gather(*coroutines, return_exceptions=True)

    async def all(self, branches):
        room = asyncio.Semaphore(2)

        async def in_turn(branch):
            async with room:
                return await branch()

        return await asyncio.gather(*map(in_turn, branches))

    async def many(self, label, count):
        steps = [asyncio.ensure_future(self.step(label + at, "works")) for at in range(count)]
        return sum([await self.result(echo.submit(await each)) for each in asyncio.as_completed(steps)])


# --- the application ----------------------------------------------------------------------------------------------


def effects_of(name):
    path = Path(os.environ[FOLDER], name)
    return Counter(map(int, path.read_text().split())) if path.exists() else Counter()


def _is_first_time(name):
    is_first = not (path := Path(os.environ[FOLDER], name)).exists()
    path.touch()
    return is_first


@app.task(on_doubt="check", retries=100, retry_delay=0.01, retry_delay_max=0.1)
def effect(name: str, label: int, way: str) -> int:
    task = current_task()
    if way == "fails" or (way == "mended" and _is_first_time(f"{name}-{label}")):
        raise Declined(label) if label % 2 else GiveUp(way)
    if way == "flaky" and task.attempt == 1:
        raise Retry(way)
    with Path(os.environ[FOLDER], name).open("a") as file:
        file.write(f"{label}\n")
    return mix(label)


@effect.check
def has_effect(name: str, label: int, way: str):
    return Found(mix(label)) if effects_of(name)[label] else False


@app.task(on_doubt="rerun", retries=100, retry_delay=0.01, inline=True)
def echo(value: int) -> int:
    return value


@app.task(on_doubt="rerun", retries=100, retry_delay=0.01)
def talk(value: int) -> None:
    while (gate := Path(os.environ[FOLDER], "gate")).exists():  # lets a test time its fault
        gate.with_name("at-gate").touch()
        time.sleep(0.05)
    workflows.emit([value, 0])
    if value % 3 == 0 and current_task().attempt == 1:
        workflows.emit("a reader must drop this")
        raise Retry("it begins again")
    workflows.emit([value, 1])


@app.workflow
def of_plain(name: str, rounds: list, day_s: float, value: int = 0) -> int:
    return _at_once(InWorkflow(name, day_s).play(of_plain, rounds, value))


@app.workflow
async def of_async(name: str, rounds: list, day_s: float, value: int = 0) -> int:
    return await InAsyncWorkflow(name, day_s).play(of_async, rounds, value)


# --- the comparison -----------------------------------------------------------------------------------------------


class Trial:
    """One drawn program on a cluster. Call ``tend`` now and then, until ``is_over``."""

    def __init__(self, seed, day_s, rounds=None):
        self.name = f"seed-{seed}"
        self.rounds = rounds or draw(seed)
        self._day_s = day_s
        self.expected = Expected(self.rounds)
        self._chance = random.Random(seed)
        self._workflow = of_async if seed % 2 else of_plain
        self.run = self._workflow.run(key=self.name)
        self._sent = 0
        self._is_submitted = False
        self.is_over = False

    def tend(self):
        """Does what programs and people do. After an error, it does the same again."""
        chance = self._chance
        messages = self.expected.messages
        while self._sent < len(messages) and chance.random() < 0.6:
            for at in {self._sent, chance.randint(0, self._sent)}:  # one of them may come twice
                self.run.send("m", messages[at], key=str(at))
            self._sent += 1
        if not self._is_submitted or chance.random() < 0.1:
            self._workflow.options(key=self.name).submit(self.name, self.rounds, self._day_s)
            self._is_submitted = True
        if (state := self.run.status()) == "failed":
            self.run.retry()
        self.is_over = state in ("succeeded", "cancelled")

    def _follow(self):
        """Reads the stream as the manual says. A step that emits runs again if it dies, so a notice is a fault."""
        kept = []
        for item in self.run.stream(notices=True):
            kept = [each for each in kept if not (item.is_first and each.step == item.step)]
            kept.append(item)
        return ["a notice" if each.is_cut else each.value for each in kept]

    def faults(self):
        if not self.is_over:
            return [f"{self.name} has not ended: {self.run.info()['summary']}"]
        found = {
            "result": (self.run.result(), self.expected.result),
            "effects": (effects_of(self.name), self.expected.effects),
            "stream": (self._follow(), self.expected.items),
        }
        return [
            f"{self.name}: {what}: {got}, not {right}" for what, (got, right) in found.items() if got != right
        ]
