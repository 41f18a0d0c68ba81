"""Has a worker serve its metrics at the port in the setting ``metrics_port``; see worker_app."""

from celery_singleton_lock import prometheus
from support.apps.worker_app import app

prometheus.count_locks(app.conf.metrics_port)
