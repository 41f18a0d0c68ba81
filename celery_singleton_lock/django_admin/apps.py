"""The Django app."""

from __future__ import annotations

from django.apps import AppConfig


class LocksAdminConfig(AppConfig):
    """Adds "Locks" to the admin."""

    name = "celery_singleton_lock.django_admin"
    label = "singleton_locks"
    verbose_name = "Celery locks"
