"""Small applications that are drawn from a seed, run on real nodes with PostgreSQL, and judged by a plain model.

    plan.py     what an application consists of; drawing.py and drawing_errors.py draw one from its seed
    source.py   writes it as the Python module that the nodes import, and that a failure prints
    witness.py  what this module calls to write down each run and effect, outside of the system
    partner.py  an HTTP service that books effects, and answers late, with any status, or not at all
    stage.py    runs many applications at once on one cluster; people.py plays all who use that cluster
    facts.py    what was seen; model.py says what is wrong with it, and imports nothing of the product
    raising.py  the model's part for errors; values.py is that for order, unique and debounce
    plants.py   bugs that the model must find
    audit.py    what is true of each task at a quiet point; extras.py adds tasks in rare states
    shown.py    compares that with all counts.py and lists.py, through each of the windows.py

``python -m tests.applications --help`` shows how to run them.

Handlers raise before, between and after their effects, which they may have on other threads. They are strict or
not, and reach the partner through plain clients and through the SDKs of Stripe, OpenAI and botocore. No effect may
happen twice unless the author has allowed that, and an error that is known to be safe must not need a person. The
person decides by the partner's books.

In the end each task must have ended, wait for something that ``why`` names, or be shown by ``attention``. In the
tests, and with ``--searches 300``, counts and filtered lists must also agree with the effects, at a quiet point and
at the end: in the API, on the command line and in the console. The worlds are:

- ``calm``, ``no-outbox``: nothing is killed; the application has an outbox, or none.
- ``kills``, ``no-outbox-kills``: handlers crash their workers, and have their nodes killed, frozen or stopped, and
  the connections to PostgreSQL cut. Some die while the partner has their request, which it books seconds later.
- ``forgets``: the ledger forgets after 20 seconds, and some tasks wait for longer.
- ``values``: like ``kills``, but each application has rules for values. Two nodes begin with older code, in which
  some rules are missing or stricter, and are restarted with the new code.
- ``remote``, ``remote-kills``, ``remote-no-outbox-kills``: the nodes have no application. A fault that a handler
  asks for hits its remote worker, the node to which that is connected, or both.

With ``--log diskless`` the nodes are containers (containers.py), whose journals are lost with them.
With ``--log kafka`` a world with kills also kills each broker once.

A failure prints the application, what it did, and the commands that repeat it. The seed does not fix the timing, so
a race may not show again. Killed nodes always return in time to testify, and no link between nodes is cut; the
fault suite covers those cases.
"""
