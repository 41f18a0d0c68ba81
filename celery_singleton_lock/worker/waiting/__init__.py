"""Runs that wait for their lock in the main process, without a slot.

Start with ``parking``, which has the mutex and connects the other modules:

- ``step``: how Celery's consumer gets a ``Parking``, and asks it about each run.
- ``parked_runs``, ``in_pool``, ``contention``: what this process knows about its runs and locks.
- ``report``, ``reporter``: what it reports to the store, and how.
- ``heartbeat``, ``dozes``, ``flood``: when it does that again, and when it saves itself a report.
- ``wakeups``, ``hand_over``: what happens when the store hands a lock to one of its runs.
- ``intake``, ``overflow``: how many messages it takes from the broker, and which it sends back.
- ``notices``: what it logs about them.
- ``timers``, ``stalls``: what happens when the lock does not come.
"""
