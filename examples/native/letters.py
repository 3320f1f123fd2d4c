"""An application whose handler is written in C or Rust: post.c and post.rs write the letters."""

from oncekeeper import App, NativeLibrary

app = App("letters", strict=True)
post_office = NativeLibrary("libpost.so")


@app.task(on_doubt=post_office)
@post_office.handler
def send(to: str) -> str: ...
