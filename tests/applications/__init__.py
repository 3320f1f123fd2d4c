"""Small applications that are drawn from a seed, run on real nodes with PostgreSQL, and judged by a plain model.

    plan.py     draws an application from its seed
    source.py   writes it as the Python module that the nodes import, and that a failure prints
    witness.py  what this module calls to write down each run and effect, outside of the system
    stage.py    runs many applications at once on one cluster; people.py plays all who use that cluster
    facts.py    what was seen; model.py says what is wrong with it, and imports nothing of the product
    audit.py    what is true of each task at a quiet point; extras.py adds tasks in rare states
    shown.py    compares that with all counts.py and lists.py, through each of the windows.py

``python -m tests.applications --help`` shows how to run them.
"""
