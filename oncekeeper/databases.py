# Private: programs import nothing from here.
"""What an adapter for another database library builds on, as ``oncekeeper.django`` does.

It implements ``UserDatabase`` with the library's own connections, and ``DatabaseOutbox.put`` for its transactions.
Its check strategy keeps its marks in a ``MarkTable``, for which a ``Witness`` vouches. Nothing here imports a
database library.
"""

from oncekeeper.context import running_task
from oncekeeper.message.formats import FORMATS_TABLE
from oncekeeper.raised.undecidable import Undecidable
from oncekeeper.sql import drivers, statements
from oncekeeper.sql.database import DIALECTS, Execute, UserDatabase, check_format
from oncekeeper.sql.mark_table import MarkedRun, MarkTable, cluster_of_marks
from oncekeeper.sql.outbox import DatabaseOutbox
from oncekeeper.sql.outbox_rows import arguments_text, id_of_key
from oncekeeper.sql.outbox_table import SILENT_S, OutboxTable, insert_rows
from oncekeeper.sql.outbox_table import TABLE as OUTBOX_TABLE
from oncekeeper.sql.row_client import RowClient
from oncekeeper.sql.witness import Witness
from oncekeeper.sql.writers import our_own, running, writer_here

__all__ = [
    "DIALECTS",
    "FORMATS_TABLE",
    "OUTBOX_TABLE",
    "SILENT_S",
    "DatabaseOutbox",
    "Execute",
    "MarkTable",
    "MarkedRun",
    "OutboxTable",
    "RowClient",
    "Undecidable",
    "UserDatabase",
    "Witness",
    "arguments_text",
    "check_format",
    "cluster_of_marks",
    "drivers",
    "id_of_key",
    "insert_rows",
    "our_own",
    "running",
    "running_task",
    "statements",
    "writer_here",
]
