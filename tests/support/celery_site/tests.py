"""The project's own tests, as they were written for Celery."""

from unittest import mock

from django.test import SimpleTestCase, override_settings
from mysite.tasks import add, total


class Tasks(SimpleTestCase):
    @override_settings(CELERY_TASK_ALWAYS_EAGER=True)
    def test_eager(self):
        assert (add.s(1, 2) | add.s(4)).delay().get() == 7

    def test_patched(self):
        with mock.patch("mysite.tasks.total.delay") as delay:
            total.delay([1])
        delay.assert_called_once_with([1])
