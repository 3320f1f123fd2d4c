"""The application of tests/support/real_app.py, with a workflow whose step follows a sleep."""

from oncekeeper import workflows
from tests.support.real_app import HOME, app


@app.task
def note(text: str) -> None:
    with (HOME / "notes").open("a") as file:
        file.write(text)


@app.workflow
def nap() -> None:
    workflows.sleep(6)
    note("a")
    workflows.receive("go")
    note("b")
