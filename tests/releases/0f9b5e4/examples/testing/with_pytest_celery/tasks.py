"""pytest-celery makes an app of its own, so the task is a shared one."""

from celery import shared_task

from celery_singleton_lock import SingletonTask


@shared_task(base=SingletonTask, on_conflict="wait")
def count_stock(sku):
    return 12
