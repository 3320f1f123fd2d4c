"""Tests append DATABASES, and what else they need."""

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["shop", "post", "oncekeeper.django"]
ROOT_URLCONF = "shop.views"
ALLOWED_HOSTS = ["testserver"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
