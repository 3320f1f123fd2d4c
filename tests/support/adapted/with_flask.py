"""Oncekeeper's own handlers, in an application context of Flask."""

from flask import Flask, appcontext_tearing_down

from oncekeeper import App
from tests.support.adapted.deeds import do, do_async, fail_if_planned

app, web = App("own", retries=1, on_doubt="rerun"), Flask("own")
app.task(name="plain", kind="io")(do)
app.task(name="kept", kind="io", keep_result=True)(lambda deed: do(deed))
app.task(name="async")(do_async)


@app.middleware
def around(task):
    yield
    fail_if_planned("middleware")


web.teardown_appcontext(lambda error: fail_if_planned("teardown"))
appcontext_tearing_down.connect(lambda *_, **__: fail_if_planned("signal"), weak=False)
web.app_context().push()
