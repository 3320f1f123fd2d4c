"""The HTTP API: reads a request, calls an operation or a view, writes JSON."""
