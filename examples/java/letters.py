"""An application whose handler is written in Java: PostOffice.java writes the letters."""

from oncekeeper import App, JavaClass

app = App("letters", strict=True)
post_office = JavaClass("PostOffice", "post.jar")


@app.task(on_doubt=post_office)
@post_office.handler
def send(to: str) -> str: ...
