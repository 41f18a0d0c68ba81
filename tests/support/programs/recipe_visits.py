"""Visits to the views of ``releases/recipes/admin-page.md``, for ``test_recipes.py``.

Each framework has a function ``visit(method, who)``, which returns status and text.
"""

from __future__ import annotations

import asyncio
import os
import re
from base64 import b64encode

from on_call import app

from celery_singleton_lock import lock, locks
from celery_singleton_lock.manual_lock import acquire_as_run
from support.waiting import LOCK_TTL

PATH = "/admin/locks/"
os.environ.update(ON_CALL_PASSWORD="staff")
app.conf.singleton_lock_ttl = LOCK_TTL
urlpatterns = []


def _login(who):
    return {"authorization": "Basic " + b64encode(f"me:{who}".encode()).decode()} if who else {}


def with_django():
    import django
    from django.conf import settings
    from django.contrib import admin, auth
    from django.core.management import call_command
    from django.test import Client
    from django.urls import include, path

    os.environ["DJANGO_SETTINGS_MODULE"] = "project.settings"
    settings.ROOT_URLCONF, settings.ALLOWED_HOSTS = __name__, ["testserver"]
    settings.DATABASES["default"]["NAME"] = ":memory:"
    django.setup()
    urlpatterns.extend([path("", include("django_locks")), path("admin/", admin.site.urls)])
    call_command("migrate", verbosity=0)
    clients = {who: Client(enforce_csrf_checks=True) for who in ("", "customer", "staff")}
    for who in ("customer", "staff"):
        user = auth.get_user_model().objects.create(username=who, is_staff=who == "staff")
        clients[who].force_login(user)

    def visit(method, who):
        client = clients[who]
        answer = client.post(PATH) if method == "POST" else client.get(PATH)
        return answer.status_code, answer.content.decode()

    return visit


def with_flask():
    from flask_locks import web

    def visit(method, who):
        answer = web.test_client().open(PATH, method=method, headers=_login(who))
        return answer.status_code, answer.text

    return visit


def with_fastapi():
    from fastapi_locks import web

    def visit(method, who):  # FastAPI's own test client needs another package
        headers = [(name.encode(), value.encode()) for name, value in _login(who).items()]
        scope = {"type": "http", "method": method, "path": PATH, "headers": headers}
        sent = asyncio.Queue()
        asyncio.run(web({**scope, "query_string": b""}, None, sent.put))
        return sent.get_nowait()["status"], sent.get_nowait()["body"].decode()

    return visit


def look_at_the_locks(visit):
    anvil = lock(app, "inventory", "anvil")
    held = acquire_as_run(anvil, "<i>id")
    locks(app).pause(lock(app, "inventory", "rope").key, LOCK_TTL, "<i>reason")

    _, html = visit("GET", "staff")
    assert not re.search("<i>|<form|<button", html)
    assert "&lt;i&gt;id" in html
    assert "&lt;i&gt;reason" in html

    for who in ("", "customer"):
        assert visit("GET", who)[0] in (302, 401)
    assert visit("POST", "staff")[0] in (403, 405)
    assert held.release()
