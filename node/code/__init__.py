"""Deployed code on a node: tries it, and changes the workers over to it."""
