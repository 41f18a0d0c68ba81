import os
import time

from django.contrib import admin
from django.urls import path

from celery_singleton_lock.django_admin.admin import LockAdmin
from celery_singleton_lock.django_admin.models import Lock

if seconds := os.environ["SITE_WORKER_TIMEOUT"]:
    admin.site.unregister(Lock)
    admin.site.register(Lock, LockAdmin, worker_timeout=float(seconds))

urlpatterns = [path("admin/", admin.site.urls)]


def report_cpu_time(get_response):
    """Middleware. Unlike the time on the clock, this hardly grows on a busy machine."""

    def middleware(request):
        before = time.process_time()
        response = get_response(request)
        response["Server-Timing"] = f"cpu;dur={(time.process_time() - before) * 1000:.0f}"
        return response

    return middleware


def strict_policy(get_response):
    """Middleware: a content security policy that allows nothing inline."""

    def middleware(request):
        response = get_response(request)
        response["Content-Security-Policy"] = "default-src 'self'"
        return response

    return middleware
