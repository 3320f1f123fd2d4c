"""Encrypts what is stored of tasks, and reads the keys for that."""
