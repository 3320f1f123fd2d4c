"""What a submit needs before it is stored: its ids, its options, and the task or block that owns it."""
