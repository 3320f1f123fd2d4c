"""Letters that a program in another language writes: server.js, server.go or Server.java."""

import os

from oncekeeper import App, Endpoint

app = App("letters", strict=True)
post_office = Endpoint(
    os.environ["POST_OFFICE_URL"], secret=os.environ["POST_OFFICE_SECRET"], marks_answers=True
)


@app.task(time_limit="10s", on_doubt=post_office)
@post_office.handler
def send(to: str) -> str: ...
