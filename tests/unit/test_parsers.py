"""No input keeps a parser busy, or gets from it an unexpected error or a long one.

Slowness shows with a *pumped* text: a valid beginning, a piece many times over, and a bad end.
"""

from __future__ import annotations

import ast
import random
import re
import signal
from contextlib import contextmanager
from decimal import Decimal
from functools import partial, reduce
from importlib import import_module

import click
import pytest

from celery_singleton_lock import ConfigurationError
from celery_singleton_lock.body.back_off import _retry_after_seconds
from celery_singleton_lock.cli.common import duration
from celery_singleton_lock.features.workflow.header import parse_workflow, read_step_header
from celery_singleton_lock.inspection.typed import names, parsing
from celery_singleton_lock.inspection.typed.calls import split_call
from celery_singleton_lock.inspection.typed.task_ids import task_ids
from celery_singleton_lock.locking import keys
from celery_singleton_lock.locking.stores import store_from_url
from celery_singleton_lock.locking.stores.base import LockStatus
from celery_singleton_lock.locking.stores.terms import terms_in
from celery_singleton_lock.messages import headers, routing
from celery_singleton_lock.options.limits import parse_limit, parse_rates
from celery_singleton_lock.options.lock_options import parse_seconds
from support.pages import ROOT

pytestmark = pytest.mark.lengthy

#: Characters of a pumped text. A linear parser needs milliseconds for it, a quadratic one seconds.
SIZE = 40_000
#: Seconds of CPU for one input. Other processes on a busy machine do not count.
LIMIT = 2.0
#: Random inputs for each parser: so many short ones, and so many pumped ones.
SHORT, PUMPED = 300, 10

KEY = keys.lock_key("singleton:", "shop.buy", [])
FLOW = [KEY, "flow-1", "buy", "id", 1, 1, 30, 30, 0, 0, False]
DEEP = reduce(lambda inner, _: [inner], range(5000), [])
NO_TEXTS = [None, True, -1, 10**400, 10**5000, float("nan"), Decimal("sNaN"), b"\xff", {}, DEEP]

TIMES = [
    "1",
    "0",
    ".",
    " ",
    "/",
    ",",
    "-",
    "s",
    "m",
    "ms",
    " per ",
    "\u0663",
    "\u00b2",
    "1s",
    "1, ",
]
DATES = [*TIMES, "Fri,", "15", "Jan", "2027", "08:02:00", "GMT", "+9999", ":", "T", "Z", "9" * 30]
TOKENS = ["1", "2.", "/", "1/", "1111/", "flow-", ".", "0", "9" * 400]
URLS = [
    *("redis://", "sentinel://", "redis+sentinel://", "redis+cluster://", "unix://", "a.b://"),
    *("a", "1", "?db=", "?confirm=", "?protocol=", "?ssl_cert_reqs=", "\0", *".,;:/@?&=[]%# "),
]
CODE = ["f(", "1", "1,", "a=", "a", "0x", "f", "Decimal(", "UUID(", "\0", *"()[]{}'\":.-, \n\ud800"]
PASTED = [
    "task ",
    " on ",
    "task_id",
    "shop.buy",
    ":*",
    "\u2026",
    f":{KEY[-40:-32]} ",
    "{1}:",
    *CODE,
]


def in_header(name, read):
    return lambda value: read({name: value})


def topics_overlap(text):
    words = routing._words(text[:255], is_amqp=False)  # AMQP allows no more
    return routing._overlap((*words, "a"), (*words, "b"))


#: Name → a parser of any value, and the pieces of its texts.
OF_VALUES = {
    "limit": (partial(parse_limit, origin="It", may_be_infinite=True), TIMES),
    "rate": (partial(parse_rates, origin="It"), TIMES),
    "duration": (partial(parse_seconds, origin="It", may_be_zero=True), TIMES),
    "Retry-After": (_retry_after_seconds, DATES),
    "terms header": (in_header(headers.TERMS, headers.read_terms), TOKENS),
    "waiting header": (lambda v: headers.Waiting.from_headers({headers.HEADER: [v] * 10}), TOKENS),
    "generation header": (in_header(headers.GENERATION, headers.read_generation), TOKENS),
    "reserved header": (in_header(headers.RESERVED, headers.read_reserved_key), PASTED),
    "key header": (lambda v: headers.read_pinned_key({headers.PINNED_KEY: v}, "a"), PASTED),
    "step header": (lambda v: read_step_header({"singleton_workflow": [v, v]}, ""), PASTED),
    "workflow token": (lambda v: parse_workflow([KEY, v, *FLOW[2:]], "singleton:"), TOKENS),
}
#: The same for parsers that only get text.
OF_TEXTS = {
    "owner token": (terms_in, TOKENS),
    "URL": (partial(store_from_url, origin="It"), URLS),
    "key": (lambda text: keys.lock_told_by(f"{{1}}:1:{text}", ""), PASTED),
    "topic": (topics_overlap, ["#.", "*.", "a.", "."]),
    "typed duration": (duration, TIMES),
    "task id": (task_ids, PASTED),
    "name": (partial(names.names_like, known=["shop.buy"]), PASTED),
    "lock": (lambda text: names.match_locks(text, [LockStatus(KEY, None, 0)], ""), PASTED),
    "--args": (parsing.parse_args, CODE),
    "word": (parsing.parse_word, CODE),
    "--kwargs": (parsing.parse_kwargs, CODE),
    "search": (lambda text: split_call(f"f {text}"), ["-a ", "-k=", "--header ", "a ", *CODE]),
    "call": (lambda text: parsing.parse_call(f"f{text})"), ["(", "(1", "(0x", *CODE]),
}


@contextmanager
def cpu_limit(subject):
    def give_up(*_):
        pytest.fail(f"Too slow: {subject}")

    before = signal.signal(signal.SIGVTALRM, give_up)
    signal.setitimer(signal.ITIMER_VIRTUAL, LIMIT)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


def texts(pieces, seed=1):
    chance = random.Random(seed)

    def some(least, most):
        return "".join(chance.choices(pieces, k=chance.randint(least, most)))

    yield from (some(1, 8) for _ in range(SHORT))
    for piece in (*pieces, *(some(2, 3) for _ in range(PUMPED))):
        yield some(0, 2) + piece * (SIZE // len(piece)) + chance.choice(["!", some(0, 1)])


def check(parse, value):
    with cpu_limit(repr(value[:60]) if isinstance(value, str) else type(value)):
        try:
            parse(value)
        except (ConfigurationError, click.ClickException) as error:
            assert len(str(error)) <= 2000  # noqa: PT017 - most inputs raise nothing


@pytest.mark.filterwarnings("ignore::SyntaxWarning", "ignore::DeprecationWarning")  # of ast.parse
@pytest.mark.parametrize("name", [*OF_VALUES, *OF_TEXTS])
def test_a_parser_answers_quickly_with_a_value_or_a_short_error(name):
    parse, pieces = (OF_VALUES | OF_TEXTS)[name]

    for value in (*texts(pieces), *(NO_TEXTS if name in OF_VALUES else ())):
        check(parse, value)


@pytest.mark.parametrize(
    "token", ["flow-1/0/1000", "flow-1/1/" + "9" * 400, "flow-1/1", "0.flow-1"]
)
def test_a_workflow_with_impossible_terms_in_its_token_never_reaches_the_store(token):
    assert parse_workflow([KEY, "3.flow-1/10/1000", *FLOW[2:]], "singleton:")
    assert parse_workflow([KEY, token, *FLOW[2:]], "singleton:") is None


def uses_of_patterns():
    """Each regular expression in the package, with the method by which it is applied."""
    for path in sorted((ROOT / "celery_singleton_lock").rglob("*.py")):
        source = path.read_text("utf-8")
        if "\nimport re\n" not in source or "scripts" in path.parts:  # that reads only our Lua
            continue
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(ast.Attribute(ast.Name("re"), method), [ast.Constant(text), *_]):
                    pattern = method != "compile" and re.compile(text, re.DOTALL)
                case ast.Call(ast.Attribute(ast.Name(constant), method)):
                    pattern = getattr(import_module(name), constant, None)
                case _:
                    continue
            if isinstance(pattern, re.Pattern):
                yield pattern, method if method in ("match", "fullmatch") else "findall"


def test_no_regular_expression_in_the_package_is_slow_on_a_pumped_text():
    uses = dict.fromkeys(uses_of_patterns())

    assert len(uses) > 40
    for pattern, method in uses:
        words = re.findall("[a-z][a-z ]{2,}", pattern.pattern)[:3]
        marks = sorted(set(pattern.pattern) & set("/,:;@"))
        for piece in ("1", "a", " ", *words, *(f"11{mark}" for mark in marks)):
            for start in ("", *(f"1{mark}" for mark in marks)):
                with cpu_limit(f"{pattern.pattern} on {start!r} and {piece!r}"):
                    getattr(pattern, method)(start + piece * (SIZE // len(piece)) + "\0.!")
