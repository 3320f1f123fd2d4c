"""The shared writer: one process that stores the small submits of all programs of a machine together."""
