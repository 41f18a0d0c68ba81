"""Celery's settings for the sale, workers and buyers alike.

Celery reads this when the app is first used. By then the command has started a server and
written where it is into its environment, which its workers inherit.
"""

import os

# The prefix of every key and channel, so that sales on a shared Redis do not collide. The locks
# default to the broker's Redis, and get this prefix too.
_prefix = os.environ.get("FLASH_SALE_KEY_PREFIX", "flash-sale:")

broker_url = os.environ.get("FLASH_SALE_URL", "redis://localhost:6379/0")
broker_transport_options = {"global_keyprefix": _prefix}

task_ignore_result = True
# Leave waiting messages in the queue: a worker prefetches only one for each of its processes.
worker_prefetch_multiplier = 1
# A buyer whose process was killed is served by another one.
task_acks_late = True
task_reject_on_worker_lost = True
# On macOS, each pool process imports the app anew, and many of them start at once here.
worker_proc_alive_timeout = 60
