"""Data structures for the ids and states of tasks. They read no clock, do no I/O and start no thread."""
