"""Calls scripts with values by name, and turns the errors of Redis into ``StoreError``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from redis.exceptions import AuthenticationError, RedisError, ResponseError

from ....errors import StoreError
from ....text.phrases import REFUSED, UNFIT
from ..base import ANNOUNCED_WITHIN
from ..scripts import Arrange, Script, load_script
from .cluster import cluster_refusal
from .commands import Value
from .connections import NotConfirmedError, NotConnectedError, ScriptCall, UnfitServerError
from .credentials import NoCredentialsError
from .endpoint import Endpoint
from .refusals import advice_on_refusal, hide_arguments

#: :meth:`ScriptClient.run_each` sends so many script calls at once. Between two such steps, Redis
#: can serve other clients.
ASKED_AT_ONCE = 50

#: Errors of our own, whose text is complete.
_EXPLAINED = (UnfitServerError, NotConfirmedError, NoCredentialsError)

T = TypeVar("T")


class ScriptClient:
    """Sends scripts and commands to one endpoint.

    Its methods raise ``StoreError`` if Redis refuses or does not answer, and ``ValueError`` if a
    value cannot be sent.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._route = endpoint.route
        #: A script's digest and the names of the values → what :meth:`_prepare` returns for them.
        self._prepared: dict[tuple[str, ...], tuple[Script, int, Arrange, bool]] = {}

    def script_call(self, script: Script, key: str, named: Mapping[str, Value]) -> ScriptCall:
        """A call of a script for the lock ``key``. Nothing is sent yet.

        ``named`` has the script's other keys and its arguments, by their names in its header.
        """
        shape = (script.sha, *named)
        prepared = self._prepared.get(shape)
        if prepared is None:
            prepared = self._prepare(script, *named)
            self._prepared[shape] = prepared
        script, key_count, arrange, is_confirmed = prepared
        return ScriptCall(script, key_count, arrange(key, named), is_confirmed)

    def _prepare(self, script: Script, *names: str) -> tuple[Script, int, Arrange, bool]:
        """The variant of a script to send, the order of its values, and whether to send WAIT."""
        sent = script.with_constant("IS_CONFIRMED", 1) if self.endpoint.confirmed_by else script
        is_grant = script == load_script("acquire")  # all that one address confirms by default
        return sent, *script.argument_order(*names), is_grant or sent != script

    def run(self, script: Script, key: str, /, **named: Value) -> Any:
        """Run a script for the lock ``key``, and return its answer."""
        return self.ask(self._route.run, self.script_call(script, key, named))[0]

    def run_many(self, calls: Sequence[ScriptCall]) -> list[Any]:
        """The answers to these script calls, in their order. One round trip to each server."""
        by_server = defaultdict(list)
        found: dict[int, Any] = {}
        for index, call in enumerate(calls):
            by_server[self._route.server_of(str(call.values[0]))].append(index)
        errors: list[StoreError] = []
        for indexes in by_server.values():  # ask all servers, even if one does not answer
            try:
                answers = self.ask(self._route.run_many, [calls[index] for index in indexes])
                found.update(zip(indexes, answers, strict=True))
            except StoreError as error:
                errors.append(error)
        refused = [answer for answer in found.values() if isinstance(answer, RedisError)]
        errors += [self._error(answer, is_unsent=False) for answer in refused]
        if errors:
            raise errors[0]
        return [found[index] for index in range(len(calls))]

    def run_each(
        self, script: Script, keys: Sequence[str], **named: Value
    ) -> Iterator[tuple[str, Any]]:
        """Run a script for many locks, a few at a time, and yield each key with its answer.

        A lock is skipped if another program has written data of another type to one of its keys.
        """
        by_server = defaultdict(list)
        for key in keys:
            by_server[self._route.server_of(key)].append(key)
        for together in by_server.values():
            for first in range(0, len(together), ASKED_AT_ONCE):
                some = together[first : first + ASKED_AT_ONCE]
                calls = [self.script_call(script, key, named) for key in some]
                answers = self.ask(self._route.run_many, calls)
                for key, answer in zip(some, answers, strict=True):
                    if isinstance(answer, RedisError) and not is_wrong_type(answer):
                        raise self._error(answer, is_unsent=False)
                    if not isinstance(answer, RedisError):
                        yield key, answer

    def pop(self, name: str, seconds: float) -> Any:
        """BLPOP a list for ``seconds`` at most. Returns its name and the item, or ``None``."""
        if seconds > min(self.endpoint.longest_command, ANNOUNCED_WITHIN):
            return self.ask(self._route.await_item, name, seconds)
        timeout = max(0.002, seconds)  # 0 means for ever, and Redis 6.2 rounds 0.001 down to 0
        return self.ask(self._route.command, "BLPOP", name, f"{timeout:.3f}")

    def ask(self, command: Callable[..., T], *args: Any) -> T:
        """Return ``command(*args)``. Errors of Redis and of the network become ``StoreError``."""
        try:
            return command(*args)
        except ValueError as error:
            # Nothing was sent, and trying again would not help.
            message = f"Cannot send a value to the lock store {self.endpoint}: {error}"
            raise ValueError(message) from error
        except NotConnectedError as error:
            raise self._error(error.__cause__, is_unsent=True) from error.__cause__
        except (RedisError, OSError) as error:
            raise self._error(error, is_unsent=False) from error

    def _error(self, error: BaseException | None, is_unsent: bool) -> StoreError:
        """The ``StoreError`` for an error of Redis or the network, with advice if there is any.

        ``is_unsent`` means that the command certainly has not reached Redis.
        """
        hide_arguments(error)
        reason = str(error).rstrip(".")
        kind = cluster_refusal(error)
        is_refused = isinstance(error, (ResponseError, AuthenticationError))
        is_unanswered = False
        if kind in ("MOVED", "ASK") and not self.endpoint.is_cluster:
            # The check at connecting has missed this: our user may not be allowed to send HELLO.
            reason = UNFIT["cluster"]
        elif not isinstance(error, _EXPLAINED):
            if kind and kind not in reason:  # redis-py has cut the word out of the text
                reason = f"{kind} {reason}"
            scripts = [script[0] for script in list(self._prepared.values())]
            advice = advice_on_refusal(error, scripts) if isinstance(error, ResponseError) else ""
            reason += advice or self.endpoint.address_advice(reason)
            is_unanswered = not is_refused
            reason = f"{REFUSED} {reason}" if is_refused else f"did not answer: {reason}"
        failure = StoreError(f"The lock store {self.endpoint} {reason}", is_unsent, is_refused)
        failure._is_unanswered = is_unanswered
        if isinstance(error, NotConfirmedError):
            failure._retry_in = error.retry_in
        return failure


def is_wrong_type(answer: Any) -> bool:
    """Whether another program has written data of another type to a lock's key."""
    return isinstance(answer, ResponseError) and "WRONGTYPE" in str(answer)
