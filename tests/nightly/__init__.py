"""`make nightly`: the long searches and tests, in parts. parts.py lists them, and runner.py runs those that have
not passed for this commit."""
