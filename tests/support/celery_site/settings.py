import os

SECRET_KEY = "for tests"
USE_TZ = True
TIME_ZONE = "Europe/Berlin"
INSTALLED_APPS = ["django_celery_beat", "django_celery_results", "mysite"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ["SITE_PORT"],
        "USER": "postgres",
        "NAME": "postgres",
        "CONN_MAX_AGE": 60,
    }
}

CELERY_BROKER_URL = "oncekeeper://"
CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP = True
CELERY_BROKER_TRANSPORT_OPTIONS = {"visibility_timeout": 43_200}
CELERY_RESULT_BACKEND = "django-db"
CELERY_RESULT_EXTENDED = True
CELERY_TIMEZONE = TIME_ZONE
CELERY_TASK_TRACK_STARTED = True
CELERY_TASK_SEND_SENT_EVENT = True
CELERY_TASK_TIME_LIMIT = 300
CELERY_WORKER_MAX_TASKS_PER_CHILD = 1000
CELERY_WORKER_POOL = os.environ.get("SITE_POOL", "prefork")
CELERY_WORKER_PREFETCH_MULTIPLIER = 1
CELERY_BEAT_MAX_LOOP_INTERVAL = 1
CELERY_BEAT_SCHEDULER = os.environ.get("SITE_SCHEDULER", "django_celery_beat.schedulers:DatabaseScheduler")
CELERY_BEAT_SCHEDULE = {
    "from the settings": {"task": "mysite.tasks.note", "schedule": 1, "args": ["settings"]}
}
