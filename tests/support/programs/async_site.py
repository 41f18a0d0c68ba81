"""An async Django view under uvicorn. Arguments: the URL of the lock store, and a Unix socket."""

import asyncio
import sys
import threading
from collections import Counter

import uvicorn
from celery import Celery
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import JsonResponse
from django.urls import path

from celery_singleton_lock import lock

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
app = Celery("site", changes={"singleton_store_url": sys.argv[1]})
counts = Counter()


async def sell(request):
    counts["came"] += 1
    try:
        async with lock(app, "inventory", wait_timeout=600):
            counts["overlaps"] += counts["inside"]
            counts["inside"] += 1
            try:
                await asyncio.sleep(600 if "hang" in request.GET else 0.005)
            finally:
                counts["inside"] -= 1
    except asyncio.CancelledError:  # Django does that when the client disconnects
        counts["cancelled"] += 1
        raise
    return JsonResponse({})


async def report(request):
    threads = sum(thread.name == "singleton-async" for thread in threading.enumerate())
    return JsonResponse({**counts, "threads": threads})


urlpatterns = [path("sell", sell), path("report", report)]
uvicorn.run(get_asgi_application(), uds=sys.argv[2], lifespan="off", log_level="warning")
