"""The tasks in Oncekeeper, with its default settings."""

from __future__ import annotations

import tasks

from oncekeeper import App

app = App("compare", absent_after=0, on_doubt="rerun")
noop = app.task(tasks.noop)
blocking = app.task(tasks.blocking)
slow = app.task(queue="slow", time_limit="5m")(tasks.slow)
urgent = app.task(queue="urgent")(tasks.urgent)
charge = app.task(on_doubt="check")(tasks.charge)
link = app.task(keep_result=True)(tasks.link)
declared = {"noop": noop, "blocking": blocking, "slow": slow, "urgent": urgent, "charge": charge}


@charge.check
def was_charged(number: int, sent_ns: int) -> bool:
    return any(each == number for each, _, _ in tasks.RECORD.iter_unpack(tasks.EFFECTS.read_bytes()))


@app.task(on_doubt="check")
def step(number: int, place: int) -> None:
    tasks.step(number, place)


@step.check
def was_step(number: int, place: int) -> bool:
    return tasks.was_step(number, place)


def submit(name: str, rows: list[tuple[float, ...]]) -> None:
    if name == "order":
        for number, _ in rows:
            with app.together():
                first = step.submit(int(number), 0)
                both = step.options(after=first).submit_many([(int(number), 1), (int(number), 2)])
                step.options(after=both).submit(int(number), 3)
        return
    if name == "chain":
        for number, _ in rows:
            with app.together():
                head, *rest = tasks.links_of(number)
                last = link.submit(head)
                for each in rest:
                    last = link.options(after=last).submit(each)
        return
    task = declared[name]
    if len(rows) == 1:
        task.submit(*rows[0])
    else:
        task.submit_many(rows)


if __name__ == "__main__":
    tasks.submit_all(submit)
