import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "admin_site.settings")

app = Celery("shop")  # not the name to pass to -A
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
