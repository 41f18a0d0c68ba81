"""Logs what a server refuses where no caller gets the error, as in a background thread.

Such work is repeated every second or so. A warning for each attempt would flood the log, and with
none, runs could wait beside a free lock and nobody would know why.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from ...errors import StoreError
from ...text.loggers import get_logger
from ...thread_safety.mutexes import new_mutex

logger = get_logger(__name__)

#: Seconds that tell a lasting state from a passing one. That is three reports of parked runs.
LASTING = 5.0
#: Seconds without an attempt, after which the error may have been fixed unnoticed.
FORGOTTEN_AFTER = 600.0
#: For how many subjects an error is remembered.
MOST_REMEMBERED = 1000

#: AMQP's reply code for a missing permission.
ACCESS_REFUSED = 403

REMEDY = "Fix the cause of the error, such as a missing permission or a lack of memory"

#: What differs between two errors with one cause: a script's digest and line, keys and numbers.
_DETAILS = re.compile(r" ?(?<!\S)\S*[\d{]\S*")
#: Where redis-py and Redis quote a command's arguments, which may be those of a task.
_ARGUMENTS = re.compile(r"^Command # .* caused error: |, with args beginning with.*", re.DOTALL)


@dataclass
class _Trouble:
    """The failures that have one cause."""

    began_at: float
    last_at: float = -math.inf
    is_logged: bool = False
    #: Whether any attempt has succeeded since the last failure.
    has_worked: bool = False
    #: The subjects that have not succeeded since they failed.
    failing: set[Hashable] = field(default_factory=set)


class Refusals:
    """Warns once of each cause for which one kind of work fails, and again if it comes back.

    A refusal is a warning at once, because it does not end by itself. Any other error is one only
    if it lasts, because a connection may break at any time.

    The methods take the *subjects* of an attempt, such as lock keys. Redis may refuse one key and
    accept all others, so a success for another subject does not show that the cause is gone.

    Args:
        meanwhile: What does not work, to follow "Until this is fixed,".
        remedy: What to do about a refusal.
        clock: Returns seconds, and must not step.
    """

    def __init__(
        self, meanwhile: str, remedy: str = REMEDY, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._meanwhile = meanwhile
        self._remedy = remedy
        self._clock = clock
        self._troubles: dict[str, _Trouble] = {}
        self._mutex = new_mutex()

    @contextmanager
    def logged(self, *subjects: Hashable) -> Iterator[None]:
        """A block that asks the store. A ``StoreError`` ends it, and is logged but not raised."""
        try:
            yield
        except StoreError as error:
            self.log(error, *subjects)
        else:
            self.note_success(*subjects)

    def log(self, error: Exception, *subjects: Hashable) -> None:
        """Log a ``StoreError``, or an error of the broker's client. A repeated one is at DEBUG."""
        text = _error_text(error)
        if not self._is_new(error, *subjects):
            logger.debug("%s; %s", text, self._meanwhile)
        elif is_refusal(error):
            logger.warning("%s. Until this is fixed, %s. %s", text, self._meanwhile, self._remedy)
        else:
            line = "%s. While this lasts, %s. Check that server and the connection to it"
            logger.warning(line, text, self._meanwhile)

    def _is_new(self, error: Exception, *subjects: Hashable) -> bool:
        """Note a failure, and return whether it is time to warn of it."""
        now = self._clock()
        is_refused = is_refusal(error)
        cause = error_cause(error)
        with self._mutex:
            trouble = self._troubles.setdefault(cause, _Trouble(now))
            pause = now - trouble.last_at
            is_same = not trouble.failing.isdisjoint(subjects)
            others_fail = bool(trouble.failing) and pause < LASTING
            was_over = trouble.has_worked and not is_same and not others_fail
            if pause > FORGOTTEN_AFTER or was_over:
                trouble = _Trouble(now)
                self._troubles[cause] = trouble
            trouble.last_at = now
            trouble.has_worked = False
            if len(trouble.failing) < MOST_REMEMBERED:
                trouble.failing.update(subjects)
            # A refusal that is back within moments has to last first. Otherwise work that fails
            # and succeeds in turn, as when memory is nearly full, would warn every time.
            is_fresh_refusal = is_refused and pause >= LASTING
            is_due = is_fresh_refusal or now - trouble.began_at >= LASTING
            is_new = is_due and not trouble.is_logged
            if is_due:
                trouble.is_logged = True
            return is_new

    def note_success(self, *subjects: Hashable) -> None:
        """Note that an attempt has succeeded."""
        for trouble in list(self._troubles.values()):
            with self._mutex:
                trouble.has_worked = True
                trouble.failing.difference_update(subjects)


def error_cause(error: Exception) -> str:
    """A text that is the same for errors with the same remedy. It is empty for any outage."""
    return _DETAILS.sub("", _error_text(error)) if is_refusal(error) else ""


def is_refusal(error: Exception) -> bool:
    """Whether a server has answered and refused, as opposed to being down."""
    if isinstance(error, StoreError):
        return error.is_refused
    # Imported here, because it takes longer than all else that a publisher imports of us.
    from redis.exceptions import AuthenticationError, ResponseError

    return isinstance(error, (ResponseError, AuthenticationError)) or is_denied_by_amqp(error)


def is_denied_by_amqp(error: Exception) -> bool:
    """Whether RabbitMQ has answered ACCESS_REFUSED."""
    return getattr(error, "reply_code", None) == ACCESS_REFUSED


def _error_text(error: Exception) -> str:
    if isinstance(error, StoreError):
        return str(error)
    reason = _ARGUMENTS.sub("", str(error)).rstrip(".") or type(error).__name__
    return f"The broker {'refused' if is_refusal(error) else 'failed'}: {reason}"
