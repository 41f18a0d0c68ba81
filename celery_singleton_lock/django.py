"""DjangoSingletonTask: Celery's task class for Django, with a lock. Only this needs Django."""

from __future__ import annotations

from typing import Any

from celery.contrib.django.task import DjangoTask

from .publishing.calls import check_options, make_call
from .task import SingletonTask

__all__ = ["DjangoSingletonTask"]


class DjangoSingletonTask(SingletonTask, DjangoTask):
    """A :class:`SingletonTask` that you can publish when a transaction commits.

    ::

        @shared_task(base=DjangoSingletonTask)
        def send_invoice(order_id): ...

        with transaction.atomic():
            order = Order.objects.create(...)
            send_invoice.delay_on_commit(order.pk)
    """

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> None:
        """Publish the call when the transaction commits, or immediately if there is none.

        Raises:
            KeyDerivationError: An argument cannot be part of a lock key, so nothing is published.
        """
        # Derive the lock key now, so that a bad argument raises here and not after the commit.
        make_call(self, args, kwargs)
        super().delay_on_commit(*args, **kwargs)

    def apply_async_on_commit(
        self, args: Any = None, kwargs: Any = None, *rest: Any, **options: Any
    ) -> None:
        """Call ``apply_async`` when the transaction commits, or immediately if there is none.

        Raises:
            ConfigurationError: You passed a lock option, which cannot be set for a single call.
            KeyDerivationError: An argument cannot be part of a lock key, so nothing is published.
        """
        # Check the options and derive the lock key now, to raise here and not after the commit.
        options = check_options(self, options)
        make_call(self, args, kwargs, **options)
        super().apply_async_on_commit(args, kwargs, *rest, **options)
