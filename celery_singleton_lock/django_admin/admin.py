"""The admin's views: a list of locks, a page for one lock, and a page for one task."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, wraps
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from celery.app import app_or_default
from celery.app.utils import find_app
from django.conf import settings
from django.contrib import admin, messages
from django.contrib.admin.views.main import ChangeList
from django.core.exceptions import PermissionDenied
from django.db import connection
from django.http import Http404
from django.template.response import TemplateResponse
from django.urls import path, reverse
from django.utils.html import format_html
from django.views.decorators.http import require_safe

from ..app.commands import APP_NAME
from ..apps import import_tasks
from ..errors import ConfigurationError, StoreError
from ..inspection.descriptions import short
from ..options.names import add_namespace
from ..text.escaping import escape, shorten
from .models import Lock

__all__ = ["LockAdmin"]

if TYPE_CHECKING:
    from .reports import Entry, Reports, Row


class _LockList(ChangeList):
    """The admin's own list, with rows from Redis in place of a query set."""

    page_num: int

    def get_results(self, request: Any) -> None:
        """Set the attributes that the admin's templates read."""
        model_admin = self.model_admin
        reports = model_admin.reports(request)
        rows, self.full_result_count = reports.rows(self.query)
        self.paginator = model_admin.get_paginator(request, rows, self.list_per_page)
        # Locks come and go, so a page that existed a moment ago may be gone. Show the last one.
        page = self.paginator.get_page(self.page_num)
        self.page_num = page.number
        self.result_list = [_as_model(row) for row in page]
        self.result_count = len(rows)
        self.multi_page = page.has_other_pages()
        self.show_full_result_count = True
        self.show_all = False
        self.can_show_all = False
        self.show_admin_actions = False
        _show_warnings(request, reports)
        if reports.search_error:
            messages.error(request, reports.search_error)
        elif not rows and self.query.strip():
            link = model_admin.link("task", "Look it up as a task id", id=self.query)
            text = (
                "No lock matches. {}, to find a task that is waiting, queued or finished. For the "
                "lock of one customer, search for the task's name followed by its arguments."
            )
            messages.info(request, format_html(text, link))


def _as_model(row: Row) -> Lock:
    lock = Lock(key=row.key)
    lock.row = row
    return lock


def _column(field: str, title: str) -> Any:
    """A column of the list that shows one field of a row."""
    return admin.display(description=title)(lambda _, lock: getattr(lock.row, field))


def _show_warnings(request: Any, reports: Reports) -> None:
    for text in reports.warnings:
        messages.warning(request, text)


@admin.register(Lock)
class LockAdmin(admin.ModelAdmin):
    """Shows the locks of a Celery app. To change an attribute, register a subclass.

    Attributes:
        celery_app: The app. By default the current one, which ``shared_task`` uses too.
        celery_app_name: What follows ``celery -A`` in the commands. Set it if they say
            ``YOUR_APP``, which means that it could not be guessed.
        worker_timeout: Seconds that workers have to answer. Raise it if healthy ones are "silent".
    """

    celery_app: Any = None
    celery_app_name = ""
    worker_timeout = 0.5

    actions = None
    list_display_links = None
    list_display = ("lock", "state", "alive", "task", "worker", "age", "ttl", "waiting", "details")
    search_fields = ("key",)  # only makes the admin show its search box
    search_help_text = (
        'Search for a task and its arguments, such as "report May", or by task or lock name, '
        "state, a holder's task id, or worker."
    )
    sortable_by = ()

    class Media:
        """A file, because a strict content security policy forbids inline styles."""

        css = {"all": ("singleton_locks/admin.css",)}  # noqa: RUF012 - as Django wants it

    alive = _column("alive", "Alive")
    worker = _column("worker", "Worker")
    age = _column("age", "Age")
    ttl = _column("ttl", "TTL")
    waiting = _column("waiting", "Waiting")
    details = _column("details", "Limits and steps")
    arguments = _column("arguments", "Arguments")

    @admin.display(description="Lock")
    def lock(self, lock: Lock) -> Any:
        """The lock's name, as a link to its page."""
        return self.link("lock", lock.row.lock, key=shorten(lock.key))

    @admin.display(description="State")
    def state(self, lock: Lock) -> Any:
        """The lock's state, in the colour that ``singleton list`` gives its row."""
        return format_html('<span class="singleton-{}">{}</span>', lock.row.colour, lock.row.state)

    @admin.display(description="Task id")
    def task(self, lock: Lock) -> Any:
        """The holder's task id, as a link to what ``why`` says about it."""
        task_id = lock.row.task_id
        return task_id if task_id == "-" else self.link("task", task_id, id=task_id)

    def link(self, view: str, text: str, **query: str) -> Any:
        """A link to one of the pages. Keys and ids can be any text, so they go into the query."""
        return format_html('<a href="{}">{}</a>', self._url(view, **query), text)

    def _url(self, view: str, **query: str) -> str:
        url = reverse(f"admin:singleton_locks_lock_{view}", current_app=self.admin_site.name)
        return f"{url}?{urlencode(query, errors='backslashreplace')}"

    def has_add_permission(self, request: Any, obj: Any = None) -> bool:  # noqa: ARG002
        """Never, not even for superusers."""
        return False

    has_change_permission = has_add_permission
    has_delete_permission = has_add_permission

    def has_view_permission(self, request: Any, obj: Any = None) -> bool:
        """With django-tenants, only in the public schema, because all tenants' locks are shown."""
        return _is_public_schema() and super().has_view_permission(request, obj)

    def has_module_permission(self, request: Any) -> bool:
        """Show the menu entry only to those who may follow it."""
        return bool(self.has_view_permission(request))

    def get_list_display(self, request: Any) -> tuple[str, ...]:
        """The columns. Those who may see the arguments get them second: they name the customer."""
        first, *others = self.list_display
        if _may_see_arguments(request):
            return (first, "arguments", *others)
        return (first, *others)

    def get_changelist(self, request: Any, **_: Any) -> type[_LockList]:  # noqa: ARG002
        """The class that fills the list."""
        return _LockList

    def get_urls(self) -> list[Any]:
        """Only our three pages, and none of the admin's forms."""
        views = {
            "changelist": ("", self._list_view),
            "lock": ("details/", self._lock_view),
            "task": ("task/", self._task_view),
        }
        return [
            path(route, self._guarded(view), name=f"singleton_locks_lock_{name}")
            for name, (route, view) in views.items()
        ]

    def _guarded(self, view: Callable[[Any], Any]) -> Any:
        """Wrap a view: it takes the permission, only reads, and shows an outage as a message."""

        @wraps(view)
        def guarded(request: Any) -> Any:
            # A subclass may have its own rule for who gets the permission.
            if not (_is_public_schema() and self.has_view_permission(request)):
                raise PermissionDenied
            token = APP_NAME.set(self.celery_app_name or _app_name(self._app()))
            try:
                return view(request)
            except (StoreError, ConfigurationError) as error:
                problem = add_namespace(self._app(), str(error))
                return self._page(request, "Locks cannot be shown", {}, problem)
            finally:
                APP_NAME.reset(token)

        return self.admin_site.admin_view(require_safe(guarded))

    def reports(self, request: Any) -> Reports:
        """What answers the questions of this request."""
        app = self._app()
        if app.main == "default":  # Celery's stand-in where there is no app
            raise ConfigurationError(
                "This process has no Celery app. Import yours in the __init__.py of the project"
            )
        if problem := _import_tasks_once(app):
            messages.warning(request, problem)
        from .reports import Reports  # only now, because it needs the code of workers and commands

        return Reports(app, self.worker_timeout, _may_see_arguments(request))

    def _app(self) -> Any:
        return self.celery_app or app_or_default()

    def _list_view(self, request: Any) -> Any:
        return self.changelist_view(request, {"title": "Locks"})

    def _lock_view(self, request: Any) -> Any:
        reports = self.reports(request)
        key = reports.whole_key(request.GET.get("key", ""))
        sections = reports.lock(key)
        if sections is None:
            raise Http404("That is not a lock key of this app")
        _show_warnings(request, reports)
        return self._page(request, f"Lock {escape(short(key))}", sections)

    def _task_view(self, request: Any) -> Any:
        typed = request.GET.get("id", "")
        reports = self.reports(request)
        if not typed.strip():
            raise Http404("No task id was given")
        sections = {"Where it is": [reports.task(typed)]}
        _show_warnings(request, reports)
        return self._page(request, f"Task {escape(shorten(typed))}", sections)

    def _page(
        self, request: Any, title: str, sections: dict[str, list[Entry]], problem: str = ""
    ) -> Any:
        """A page of sections, or one that only names a problem."""

        def shown(entry: Entry) -> dict[str, Any]:
            remedies = entry.text.remedies  # each is a line on its purpose, and then the command
            return {
                "facts": entry.text.facts,
                "commands": zip(remedies[::2], map(str.strip, remedies[1::2]), strict=True),
                "task_url": entry.task_id and self._url("task", id=entry.task_id),
            }

        context = {
            **self.admin_site.each_context(request),
            "opts": self.opts,
            "title": title,
            "problem": problem,
            "sections": [(name, list(map(shown, entries))) for name, entries in sections.items()],
        }
        request.current_app = self.admin_site.name
        return TemplateResponse(request, "admin/singleton_locks/page.html", context)


def _is_public_schema() -> bool:
    public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
    return bool(getattr(connection, "schema_name", public) == public)


def _may_see_arguments(request: Any) -> bool:
    return bool(request.user.has_perm("singleton_locks.view_lock_arguments"))


@cache
def _import_tasks_once(app: Any) -> str:
    """Import the tasks, whose options are needed to judge locks. Returns any problem."""
    try:
        import_tasks(app)
    except Exception as error:  # noqa: BLE001 -- they may need what only workers have installed
        return (
            f"This process could not import all tasks ({type(error).__name__}: {error}), so limits "
            "may be missing here, and dead holders may only show as silent."
        )
    return ""


@cache
def _app_name(app: Any) -> str:
    """What to pass to ``celery -A``: the package of the settings, or else the app's own name."""
    project = os.environ.get("DJANGO_SETTINGS_MODULE", "").partition(".")[0]
    for name in filter(None, (project, app.main)):
        try:
            if find_app(name) is app:
                return str(name)
        except (AttributeError, ImportError, ValueError):
            continue
    return "YOUR_APP"
