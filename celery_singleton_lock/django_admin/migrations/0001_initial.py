"""Declares the model, so that ``makemigrations`` has nothing to write into this package."""

from __future__ import annotations

from django.db import migrations, models


class Migration(migrations.Migration):
    """Changes nothing in the database."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="Lock",
            fields=[("key", models.CharField(max_length=255, primary_key=True, serialize=False))],
            options={
                "managed": False,
                "base_manager_name": "objects",
                "default_permissions": ("view",),
                "permissions": (("view_lock_arguments", "Can view the arguments of lock holders"),),
            },
        ),
    )
