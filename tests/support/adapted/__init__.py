"""The deeds of tests/support/seeing_app.py and some more, as a task of each framework that Oncekeeper runs."""
