"""An application with one step that notes its effects, for tests of workflows in memory."""

import pytest

from oncekeeper import App, Found, GiveUp, RunCancelled


class Shop:
    def __init__(self):
        self.app = App("shop")
        self.done = []
        self.broken = set()

        @self.app.task(on_doubt="check")
        def do(text: str) -> str:
            if text in self.broken:
                raise GiveUp(f"{text} is broken")
            self.done.append(text)
            return text.upper()

        @do.check
        def was_done(text: str):
            return text in self.done and ("mute" in text or Found(text.upper()))

        self.do = do

    def workflow(self, code):
        """Returns a workflow that runs ``self.code``, which a test may replace as a deploy does."""
        self.code = code

        @self.app.workflow
        def flow() -> object:
            return self.code()

        return flow


class BookingShop(Shop):
    """Also has a step with an undo."""

    def __init__(self):
        super().__init__()

        @self.app.task
        def book(text: str) -> str:
            return self.do(text)

        @book.undo
        def unbook(text: str, result: str) -> None:
            self.do(f"undo {result}")

        self.book = book
        self.unbook = unbook


def letters(cluster):
    cluster.run_until_idle()
    return [*cluster.dead_letters().values()]


def stops(cluster):
    """Returns the dead letters, also those of stopped runs."""
    cluster._determinism = None  # it would raise for each stop
    cluster.advance("2m")
    return [*cluster.dead_letters().values()]


def cancelled(cluster, flow):
    run = flow.submit()
    cluster.advance(5)
    run.cancel()
    with pytest.raises(RunCancelled):
        run.result()
    return run
