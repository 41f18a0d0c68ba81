"""A new option must not turn an attribute of a user's task into an error."""

from __future__ import annotations

import json
from string import ascii_lowercase

from celery import Celery

from celery_singleton_lock import SingletonTask
from celery_singleton_lock.options.names import ATTRIBUTES
from support.releases.released import run_with

#: Prints the names with which a task can be bound, of those that it reads.
BIND_EACH = """
import json, sys
from celery import Celery
from celery_singleton_lock import ConfigurationError, SingletonTask

def body(): ...

app, legal = Celery(set_as_current=False), []
for name in json.load(sys.stdin):
    try:
        app.task(base=SingletonTask, lazy=False, shared=False, name=name, **{name: 1})(body)
    except ConfigurationError:
        continue
    legal.append(name)
print(json.dumps(legal))
"""


def body():
    """Does nothing."""


def near(option):
    """The names that are one letter off, begin or continue ``option``, or lack its first word."""
    yield option.partition("_")[2]
    yield from (f"{option}_{word}" for word in ("limit", "max", "seconds", "key"))
    for at in range(1, len(option) + 1):
        head, tail = option[:at], option[at:]
        yield from (head, head + tail[1:], head + tail[1:2] + tail[:1] + tail[2:])
        for letter in ascii_lowercase if len(option) < 10 else "s":
            yield from (head + letter + tail, head + letter + tail[1:])


def test_a_name_that_was_legal_beside_a_later_option_still_binds(release):
    program = "from celery_singleton_lock import SingletonTask; print(*dir(SingletonTask))"
    later = ATTRIBUTES.keys() - run_with(release, "-c", program).split()
    # lock_limit is left out: fd2ca13, which brought it, has refused its misspellings already.
    names = {name for option in later - {"lock_limit"} for name in near(option)} - {*ATTRIBUTES}

    legal = json.loads(run_with(release, "-c", BIND_EACH, told=json.dumps(sorted(names))))

    if "lock_rate" in later:
        assert {"lock_date", "lock_rates", "lock_debouce", "debounce"} <= set(legal)
    app = Celery(set_as_current=False)
    for name in legal:
        app.task(base=SingletonTask, lazy=False, shared=False, name=name, **{name: 1})(body)
