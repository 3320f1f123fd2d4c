"""The group ``busy``: with tasks that take time, is a worker ever idle while a task waits?"""
