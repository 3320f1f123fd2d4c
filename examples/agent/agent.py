"""An agent that streams its text, asks a person before it refunds an order, and refunds it exactly once.

In this folder, run `oncekeeper dev agent:app` and `uvicorn web:site`, and open http://127.0.0.1:8000.
"""

import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from oncekeeper import App, Found, current_task, workflows

app = App("agent")
BANK = Path(__file__).with_name("refunds.txt")
TURNS_MAX = 10


@dataclass
class Reply:
    text: str
    refund_order: int | None = None
    """The model wants to call its tool with this order."""


def model(conversation: list[str]) -> Iterator[str]:
    """Stands in for a language model. A token in brackets calls the tool."""
    last = conversation[-1]
    if last.startswith("tool: "):
        text = f"This is what has happened: {last.removeprefix('tool: ')}."
    elif order := re.search(r"[0-9]{1,9}", last):
        text = f"I am sorry about order {order[0]}. I will ask whether I may refund it. [{order[0]}]"
    else:
        text = "Please tell me the number of your order."
    for word in text.split():
        time.sleep(0.1)
        yield word + " "


@app.task(on_doubt="rerun")
def think(conversation: list[str]) -> Reply:
    reply = Reply("")
    for token in model(conversation):
        if token.startswith("["):
            reply.refund_order = int(token.strip("[] "))
        else:
            reply.text += token
            workflows.emit({"text": token})
    return reply


@app.task(on_doubt="check")
def refund(order: int) -> str:
    """The tool. The file stands in for a bank, which pays at once and answers late."""
    with BANK.open("a") as bank:
        bank.write(f"{current_task().id_text} order {order}, asked by process {os.getpid()}\n")
    time.sleep(float(os.environ.get("BANK_DELAY_S", "1")))
    return f"order {order} is refunded"


@refund.check
def was_refunded(order: int) -> Found | bool:
    is_paid = BANK.exists() and current_task().id_text in BANK.read_text()
    return Found(f"order {order} is refunded") if is_paid else False


@app.workflow
def assist(question: str) -> str:
    conversation = [f"user: {question}"]
    for turn in range(TURNS_MAX):
        reply = think(conversation)
        if reply.refund_order is None:
            return reply.text
        workflows.emit({"ask": f"Refund order {reply.refund_order}?", "turn": turn})
        is_approved = workflows.receive(f"approval {turn}", bool, timeout="1d")
        workflows.emit({"answered": turn})
        outcome = refund(reply.refund_order) if is_approved else "the refund was not approved"
        conversation += [f"model: {reply.text}", f"tool: {outcome}"]
    return "I give up."
