"""Oncekeeper's own handlers, in an application context of Flask."""

from flask import Flask, appcontext_tearing_down, g

from oncekeeper import App
from tests.support.adapted.deeds import do, do_async, fail_if_planned, has_effect, time_out

app = App("own", retries=1, on_doubt="rerun")
web = Flask("own")
app.task(name="plain", kind="io")(do)
app.task(name="kept", kind="io", keep_result=True)(lambda deed: do(deed))
app.task(name="async")(do_async)


@app.task(on_doubt="check", absent_after=0)
def checked(deed):
    g.uncommitted = True
    time_out(deed)


checked.check(lambda deed: "uncommitted" in g or has_effect(deed))


@app.middleware
def around(task):
    yield
    fail_if_planned("middleware")


web.teardown_appcontext(lambda error: fail_if_planned("teardown"))
appcontext_tearing_down.connect(lambda *_, **__: fail_if_planned("signal"), weak=False)
web.app_context().push()
