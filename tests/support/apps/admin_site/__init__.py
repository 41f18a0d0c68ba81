"""A Django project that is set up as the manual says, for ``test_django_admin.py``."""

from .celery import app as celery_app

__all__ = ["celery_app"]
