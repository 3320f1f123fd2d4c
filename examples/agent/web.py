"""The site of the agent. It keeps nothing itself, so any of its processes can serve any request.

It has no sign-in. A real site must check who may read a chat, and who may approve.
"""

import json
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from agent import assist
from fastapi import Body, FastAPI, Header
from fastapi.responses import FileResponse, StreamingResponse

site = FastAPI()


@site.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@site.put("/chats/{chat}")
async def ask(chat: uuid.UUID, question: Annotated[str, Body(max_length=1000)]) -> None:
    await assist.options(key=str(chat)).submit_async(question)


@site.put("/chats/{chat}/approvals/{turn}")
async def approve(chat: uuid.UUID, turn: int, is_approved: Annotated[bool, Body()]) -> None:
    name = f"approval {turn}"
    await assist.run(key=str(chat)).send_async(name, is_approved, key=name)  # a second click does not count


@site.get("/chats/{chat}/events")
def events(chat: uuid.UUID, last_event_id: Annotated[str, Header()] = "") -> StreamingResponse:
    async def follow() -> AsyncIterator[str]:
        async for item in assist.run(key=str(chat)).stream_async(after=last_event_id, notices=True):
            value = {"text": "[some text may be missing]"} if item.is_cut else item.value
            data = {**value, "step": item.step, "is_first": item.is_first}
            yield f"id: {item.cursor}\ndata: {json.dumps(data)}\n\n"
        yield "event: end\ndata:\n\n"

    return StreamingResponse(follow(), media_type="text/event-stream")
