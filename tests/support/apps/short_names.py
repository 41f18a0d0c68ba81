"""A Celery app whose tasks have short names."""

import re

from celery import Celery


class ShortNamesApp(Celery):
    """Calls a task ``worker_app.hold``, and not ``support.apps.worker_app.hold``."""

    def gen_task_name(self, name, module):
        """Celery's hook. Tests look for these names in lock keys and in logs."""
        return re.sub(r"^support\.\w+\.", "", super().gen_task_name(name, module))
