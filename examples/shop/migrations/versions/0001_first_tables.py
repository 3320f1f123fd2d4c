"""Creates the shop's tables, and those of Oncekeeper."""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None


def upgrade() -> None:
    op.create_table(
        "orders",
        sa.Column("id", sa.Integer(), primary_key=True),
        sa.Column("email", sa.String(), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
        sa.Column("status", sa.String(), nullable=False),
    )
    op.create_table(
        "bookings",
        sa.Column("id", sa.Integer(), primary_key=True),
        sa.Column("order_id", sa.Integer(), sa.ForeignKey("orders.id"), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
    )
    op.create_table(
        "oncekeeper_effects",
        sa.Column("cluster", sa.String(length=64), primary_key=True),
        sa.Column("task_id", sa.String(length=64), primary_key=True),
        sa.Column("fence", sa.BigInteger(), nullable=False),
        sa.Column("at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("partial", sa.Boolean(), nullable=False),
        if_not_exists=True,  # a node may have made it
    )
    op.create_table(
        "oncekeeper_outbox",
        sa.Column("number", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
        sa.Column("app", sa.String(length=200), nullable=False),
        sa.Column("handler", sa.String(length=200), nullable=False),
        sa.Column("queue", sa.String(length=200), nullable=False),
        sa.Column("task_key", sa.Text(), nullable=False),
        sa.Column("body", sa.Text(), nullable=False),
        sa.Column("ttr_ms", sa.BigInteger(), nullable=False),
        sa.Column("due_ms", sa.BigInteger(), nullable=False),
        sa.Column("then", sa.String(length=20), nullable=False),
        sa.Column("traceparent", sa.String(length=100), nullable=False),
        sa.Column("refused", sa.Text(), nullable=True),
        if_not_exists=True,
    )


def downgrade() -> None:
    for table in ("oncekeeper_outbox", "oncekeeper_effects", "bookings", "orders"):
        op.drop_table(table)
