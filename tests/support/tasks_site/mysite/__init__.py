"""A project that uses Django's tasks. tests/cluster/test_django_tasks.py adds the manual's examples."""
