"""Runs that wait for their lock in the main process, without a slot.

- ``runs``: the states of a run. ``lines``: the state machine that moves runs between them. It owns
  ``intake`` (how many messages to take), ``contention`` (which new runs to park at once) and
  ``precedence`` (which runs get a slot first). These five read no clock, have no mutex, and know
  nothing of Celery.
- ``parking``: its driver, which has the mutex. ``step`` gives Celery's consumer one.
- ``slots``: how the driver moves a run to the front of the pool.
- ``reporter``, ``dozes``, ``wakeups``: how the driver talks to the store, and the store to it.
- ``overflow``: which runs it sends back to the broker.
- ``timers``, ``stalls``: what happens when the lock does not come. ``notices``: what it logs.
"""
