"""Creates the database and the users. Each has their name as their password."""

import django
from django.core.management import call_command

if __name__ == "__main__":
    django.setup()
    from django.contrib.auth.models import Permission, User

    call_command("migrate", verbosity=0)
    User.objects.create_superuser("root", password="root")
    for name, codenames in {
        "customer": ["view_lock", "view_lock_arguments"],
        "staff": [],
        "only_arguments": ["view_lock_arguments"],
        "viewer": ["view_lock"],
        "on_call": ["view_lock", "view_lock_arguments"],
    }.items():
        user = User.objects.create_user(name, password=name, is_staff=name != "customer")
        user.user_permissions.set([Permission.objects.get(codename=code) for code in codenames])
