"""A cluster that is all in PostgreSQL: its tables, and how programs ask its containers through them."""
