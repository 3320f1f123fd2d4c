"""An application whose tasks a worker of another kind runs: worker.py. The functions only give names and types."""

from oncekeeper import App

app = App("letters", strict=True)


@app.task
def send(to: str) -> str: ...
