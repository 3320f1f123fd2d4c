"""`make nightly` and `make search`: the long tests, and the searches for faults.

parts.py lists the parts of `make nightly`, and runner.py runs those that have not passed for this commit.
searches.py lists the searches. search.py runs them with new seeds, and adds each failure to the parts.
failed_folders.py keeps the files of tests that fail.
"""
