"""Makes the tables of the outbox and of the marks."""
