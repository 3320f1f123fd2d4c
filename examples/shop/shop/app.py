"""The application that the nodes load."""

from oncekeeper import App
from shop.database import engine

app = App("shop", strict=True, include=["shop.tasks.*"], outbox=engine, on_doubt="rerun")
