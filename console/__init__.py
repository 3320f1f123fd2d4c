"""The web console: a process of its own, which asks the nodes over their HTTP API and serves a page to browsers.

It is not part of the nodes, because a node's event loop also carries its heartbeats. If the console dies, no task
is harmed. ``web/`` has the page's source, and ``static/`` the files that are built from it (``make console``).
"""
