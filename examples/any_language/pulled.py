"""Letters that a program behind a firewall writes: pull.js asks the nodes for them."""

from oncekeeper import App

app = App("letters", strict=True)


@app.task(kind="pulled", time_limit="10s", on_doubt="check")
def send(to: str) -> str: ...
