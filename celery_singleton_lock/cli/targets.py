"""Finds what a command is about: a whole task, one lock, or the lock of a call."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import click

from ..inspection.descriptions import short
from ..inspection.typed.calls import TypedCall, find_call
from ..inspection.typed.parsing import (
    parse_args,
    parse_call,
    parse_header,
    parse_kwargs,
)
from ..locking.keys import is_queued_key, is_wildcard, lock_name_of
from ..text.escaping import escape, shorten
from .lookup import key_or_wildcard
from .output import echo_guess


class Target(NamedTuple):
    """One lock, or all locks of a task. Then ``key`` has the digest ``*``."""

    key: str

    @property
    def lock_name(self) -> str:
        """The name that the locks of its task have."""
        return lock_name_of(self.key)

    @property
    def is_task(self) -> bool:
        """Whether it stands for all locks of a task."""
        return is_wildcard(self.key)

    def describe(self, which: str = "all locks") -> str:
        """As part of a sentence: ``all locks of shop.report``, or ``shop.report:0d5f8a21``."""
        return f"{which} of {shorten(self.lock_name)}" if self.is_task else short(self.key)


def parse_target(ctx: click.Context, typed: str, arguments: Sequence[str] | None = None) -> Target:
    """The task or lock that the user has named. A command with ``arguments`` also takes a call."""
    key = None if arguments is None else _call_key(ctx, typed_call(ctx, typed, arguments))
    key = key or key_or_wildcard(ctx.obj.app, typed)
    if is_queued_key(key) and ctx.command.name != "resume":  # a program may have paused such a key
        its_lock = short(key).removeprefix("queued:")
        fact = f"{short(key)} is the reservation of a queued call"
        raise click.UsageError(escape(f"{fact}. Pass its lock instead: {its_lock}"))
    return Target(key)


def call_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that describe a call. :func:`typed_call` reads them."""
    args = click.option(
        "-a",
        "--args",
        type=parse_args,
        metavar="JSON",
        help="""Positional arguments of the task, as a JSON array such as '["May"]'.""",
    )
    kwargs = click.option(
        "-k",
        "--kwargs",
        type=parse_kwargs,
        metavar="JSON",
        help="""Keyword arguments of the task, as a JSON object such as '{"month": "May"}'.""",
    )
    headers = click.option(
        "--header",
        "headers",
        type=parse_header,
        multiple=True,
        metavar="NAME=VALUE",
        help="A message header that is part of the lock key (see lock_headers). Can be repeated.",
    )
    return args(kwargs(headers(command)))


def typed_call(ctx: click.Context, name: str, words: Sequence[str]) -> TypedCall:
    """These words, together with the options of :func:`call_options`."""
    return TypedCall(name, words, ctx.params["args"], ctx.params["kwargs"], ctx.params["headers"])


def _call_key(ctx: click.Context, typed: TypedCall) -> str | None:
    """The lock key of a call, for a command that changes something; ``None`` without arguments."""
    if not typed.has_arguments(ctx.obj.app):
        return None
    call, lock, guess = find_call(ctx.obj.app, typed, any_part=False)
    echo_guess(ctx, guess)
    words = [*typed.words, *parse_call(typed.name)[1]] if call.fields else typed.words
    for word in (word for word in words if word in call.args and call.task):
        name, is_named, _ = str(word).partition("=")
        parameter = name.partition(".")[0] if call.fields else name
        if is_named and parameter.isidentifier():  # probably misspelt, and so the wrong lock
            fact = f"{call.task.name} takes {call.accepted}, not {name}"
            raise click.UsageError(escape(f"{fact}. If {word} is a value, pass it with --args"))
    return lock.key
