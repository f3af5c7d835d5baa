"""Django's admin site, with users in PostgreSQL and sessions in Redis. Arguments: address and port."""

import os
import signal
import sys

import django
from django.conf import settings
from django.core.management import call_command
from django.urls import path

settings.configure(
    SECRET_KEY="only for tests",
    ALLOWED_HOSTS=["shop.example.com"],
    ROOT_URLCONF=__name__,
    STATIC_URL="/static/",
    INSTALLED_APPS=[f"django.contrib.{name}" for name in ["admin", "auth", "contenttypes", "messages"]],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    TEMPLATES=[{
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": [
            "django.template.context_processors.request",
            "django.contrib.auth.context_processors.auth",
            "django.contrib.messages.context_processors.messages",
        ]},
    }],
    # libpq reads PGHOST and PGPASSWORD.
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}},
    CACHES={"default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": os.environ["REDIS_URL"],
    }},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    CSRF_USE_SESSIONS=True,
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
)
django.setup()

from django.contrib import admin
from django.contrib.auth.models import User

urlpatterns = [path("admin/", admin.site.urls)]

# The first process of a container ignores signals that it does not handle.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
call_command("migrate", verbosity=0)
if not User.objects.exists():
    User.objects.create_superuser("ada", password="secret")
call_command("runserver", f"{sys.argv[1]}:{sys.argv[2]}", use_reloader=False)
