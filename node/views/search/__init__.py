"""Lists and searches of tasks."""
