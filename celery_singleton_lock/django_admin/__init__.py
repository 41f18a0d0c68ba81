"""Locks in the Django admin. The pages only read, and show what ``celery singleton`` knows.

::

    INSTALLED_APPS = [..., "celery_singleton_lock.django_admin"]

``admin`` has the views, ``reports`` finds out what they show, and ``commands`` spells the commands
that they offer to paste.
"""

__all__: list[str] = []
