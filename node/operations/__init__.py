"""Requests that change something, without HTTP: used by the HTTP API, the simulator and the test kit."""
