"""A model without a table, because the admin's menu and permissions are tied to models."""

from __future__ import annotations

from typing import Any

from django.db import models

__all__ = ["Lock"]


class _NoRows(models.Manager):
    """Never queries the database, so that commands such as ``dumpdata`` do not miss the table."""

    def get_queryset(self) -> Any:
        """An empty query set."""
        return super().get_queryset().none()


class Lock(models.Model):
    """A row of the admin's list. The locks themselves are in Redis."""

    key = models.CharField(primary_key=True, max_length=255)

    objects = _NoRows()

    class Meta:
        """No table, and no permission to add, change or delete."""

        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)
        permissions = (("view_lock_arguments", "Can view the arguments of lock holders"),)

    def __str__(self) -> str:
        return str(self.key)
