"""Converts the arguments and the result of a handler to JSON and back, by its signature."""
