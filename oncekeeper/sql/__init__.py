"""What Oncekeeper does in the user's own database: the marks of ``checks.sql``, and the outbox."""
