"""Celery's settings for beat and the workers.

Celery reads this when the app is first used. By then the command has started a server and
written where it is into its environment, which the processes that it starts inherit.
"""

import os

from .ways import PARTS

# The prefix of every key and channel, so that nothing collides on a shared Redis. The locks default
# to the broker's Redis, and get this prefix too.
_prefix = os.environ.get("BEAT_OVERLAP_KEY_PREFIX", "beat-overlap:")

broker_url = os.environ.get("BEAT_OVERLAP_URL", "redis://localhost:6379/0")
broker_transport_options = {"global_keyprefix": _prefix}

beat_schedule = {
    way.queue: way.entry() for way in PARTS[os.environ.get("BEAT_OVERLAP_PART", "overlap")]
}
task_ignore_result = True
# Leave waiting messages in the queue, where they are counted and any worker can take them.
worker_prefetch_multiplier = 1
# On macOS, each pool process imports the app anew, and many of them start at once here.
worker_proc_alive_timeout = 60
