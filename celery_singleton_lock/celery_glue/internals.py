"""Access to the attributes of Celery, kombu and Django whose names begin with an underscore.

Each docstring says why nothing public will do. :mod:`.required_names` lists these names, and all
others that a new release could take from us.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from itertools import takewhile
from queue import Empty
from traceback import walk_stack
from types import FunctionType
from typing import Any

from celery._state import _task_stack
from celery.app.utils import Settings
from celery.result import AsyncResult


def is_of_package(thing: Any, *names: str) -> bool:
    """Whether a class or a function is defined in one of these packages.

    A function that was made with bare globals has no module.
    """
    return str(thing.__module__).partition(".")[0] in names


def mentions(function: Any, name: str) -> bool:
    """Whether a method, a property or a decorator of one has this name or string in its code."""
    if type(function) is property:
        return mentions(function.fget, name)
    if type(function) in (staticmethod, classmethod):
        return mentions(function.__func__, name)
    if type(function) is not FunctionType:
        return False
    code = function.__code__
    wrapped_function = getattr(function, "__wrapped__", None)
    return name in (*code.co_names, *code.co_consts) or mentions(wrapped_function, name)


@contextmanager
def wrapped(owner: Any, name: str, wrapper: Callable[..., None]) -> Iterator[None]:
    """Replace a method of one object in this block. ``wrapper`` gets the method first."""
    setattr(owner, name, partial(wrapper, getattr(owner, name)))
    try:
        yield
    finally:
        delattr(owner, name)


# --- Celery --------------------------------------------------------------------------------------


def watch_ready_results(note: Callable[[str], object]) -> None:
    """Call ``note`` with the task id whenever an ``AsyncResult`` of any app finds its outcome.

    The public ``then()`` would have to be called for each result, and subscribes to the backend.
    """
    set_cache = AsyncResult._set_cache

    def set_cache_and_note(result: Any, meta: Any) -> Any:
        note(str(result.id))
        return set_cache(result, meta)

    AsyncResult._set_cache = set_cache_and_note


def binding_mutex(app: Any) -> AbstractContextManager[Any]:
    """The re-entrant mutex that Celery holds while it finalizes an app, and so binds its tasks.

    A mutex of our own could deadlock with it, because code that binds a task may finalize the app.
    """
    return getattr(app, "_finalize_mutex", nullcontext())


def django_fixups(app: Any) -> list[Any]:
    """The objects with which the app sets Django up for a worker. It has no public list of them."""
    fixups = getattr(app, "_fixups", ())
    return [fixup.worker_fixup for fixup in fixups if hasattr(fixup, "worker_fixup")]


def cached_connections(app: Any) -> Iterator[tuple[Any, str, Any]]:
    """Where an app keeps its broker and result backend: an object, its attribute, and "none yet".

    Nothing public makes it read those settings again.
    """
    yield app, "_pool", None
    yield app.amqp, "_producer_pool", None
    yield app, "_local", threading.local()
    if hasattr(app, "_backend_cache"):  # new in Celery 5.7
        yield app, "_backend_cache", None


def request_context(request: Any) -> Any:
    """The ``Context`` (``task.request``) of a worker's ``Request``: result backends need that."""
    return getattr(request, "_context", None) or type(request.task.request)(request.request_dict)


def pool_result(request: Any) -> Any:
    """The pool's ``ApplyResult`` for a run; ``None`` if it was not sent there, or is forgotten.

    Celery keeps a weak reference. Nothing public says when the pool has a terminated run's outcome.
    """
    return request._apply_result and request._apply_result()


def is_sent_to_child(request: Any) -> bool:
    """Whether the prefork pool has sent a run to a child, which may not have confirmed it yet."""
    return bool(getattr(pool_result(request), "_write_to", None))


def keep_if_sent_to_child(request: Any) -> None:
    """Keep the prefork pool from forgetting a run that it has sent to a child.

    Since 5.6, a worker that stops discards each run that its child has not confirmed yet. The child
    runs it all the same, but nobody acknowledges its message, so the next worker runs it again.
    """
    if is_sent_to_child(request):
        pool_result(request).discard = lambda: None


def serve_buckets_with(consumer: Any, serve: Callable[[Any], None]) -> Callable[[Any], None]:
    """Replace how a consumer starts the requests that wait for a ``rate_limit``, and return that.

    A request itself learns that it has had a start only when the pool has a slot.
    """
    consumer._schedule_bucket_request = serve
    return lambda bucket: type(consumer)._schedule_bucket_request(consumer, bucket)


def start_from_bucket(consumer: Any, request: Any) -> None:
    """Send a request to the pool that has got a start of its ``rate_limit``, as Celery does."""
    consumer._limit_move_to_pool(request)


def half_read_reports(hub: Any) -> list[Iterator[None]]:
    """The generators with which the prefork pool has begun to read what its children report.

    Each yields whenever its pipe is empty. Only their name sets them apart from other readers.
    """
    readers = (reader for reader, _ in hub.readers.values())
    return [reader for reader in readers if getattr(reader, "__name__", "") == "_recv_message"]


@contextmanager
def kept_in_pool(requests: list[Any]) -> Iterator[None]:
    """If the prefork pool forgets these runs in this block although they go on, add them again."""
    results = [pool_result(request) for request in requests]
    try:
        yield
    finally:
        for result in results:
            if result and not result.ready():
                result._cache[result._job] = result


def restart_hard_time_limit(request: Any, pool: Any, hub: Any) -> None:
    """Set the timer with which the prefork pool kills a run. Other pools have none.

    If the first timer still exists, the later of the two finds that the run has ended.
    """
    on_timeout = getattr(getattr(pool, "_pool", None), "_on_hard_timeout", None)
    result = pool_result(request)
    if on_timeout and getattr(result, "_timeout", None):
        left = result._time_accepted + result._timeout - time.monotonic()
        # Let the loop read the pool's results first: the run may have ended during the outage.
        hub.call_later(max(left, 1.0), on_timeout, result._job)


def restart_time_limits(request: Any, grace: float = 0.0) -> None:
    """Have the prefork pool count a run's time limits from now.

    With ``grace``, add so many seconds, but only if a limit would end within them.
    """
    result = pool_result(request)
    if not result or result.ready():
        return
    first = result._soft_timeout or result._timeout
    if not first or 0 < grace < first:
        return
    limits = [
        limit + grace if limit else limit for limit in (result._soft_timeout, result._timeout)
    ]
    result._on_timeout_cancel(result)
    result._on_timeout_set(result, *limits)


def write_to_children(consumer: Any) -> None:
    """Have the prefork pool pass its new runs to free children now. Call this in the event loop.

    The pool would do so at the end of the loop's next round, after timers, results and messages.
    """
    pipes = getattr(getattr(consumer.pool, "_pool", None), "_all_inqueues", None)
    if pipes and (write := getattr(consumer.hub, "consolidate_callback", None)):
        write(list(pipes))


def move_up_in_semaphore(semaphore: Any, request: Any, ahead: list[Any]) -> None:
    """If a run waits for a prefork slot, move it to the front, behind any of the runs ``ahead``.

    The semaphore has no priorities, and no public way to its queue. Call this in the event loop.
    """
    _move_up(semaphore._waiting, request, ahead, key=lambda entry: entry[1][0])


def move_up_in_pool(pool: Any, request: Any, ahead: list[Any]) -> None:
    """The same for a run that the semaphore has let through, although no child is free.

    It lets one run too many through for each child that is replaced or added.
    """
    if unsent := getattr(getattr(pool, "_pool", None), "outbound_buffer", None):
        _move_up(unsent, pool_result(request), list(map(pool_result, ahead)), key=lambda job: job)


def _move_up(queue: deque[Any], one: Any, ahead: list[Any], key: Callable[[Any], Any]) -> None:
    front = len(list(takewhile(lambda entry: key(entry) in ahead, queue)))
    for index in reversed(range(front, len(queue))):  # as a rule it is the last
        if key(entry := queue[index]) is one:
            del queue[index]
            queue.insert(front, entry)
            return


def note_timer_entry(request: Any, entry: Any) -> None:
    """Let Celery know the timer of a parked run, which it cancels when a connection is lost."""
    request._eta_timer_entry = entry


def before_request_lookups(prepare: Callable[[], None]) -> None:
    """Call ``prepare`` whenever a remote command is about to look up requests by their task ids.

    The start of the command is too early: on gevent and eventlet, messages arrive while it waits.
    """
    from celery.worker import control  # only workers need it

    def find_at_once(find: Any, *args: Any, **kwargs: Any) -> Iterator[Any]:
        prepare()
        yield from list(find(*args, **kwargs))

    if own := getattr(control, "_find_requests_by_id", None):
        control._find_requests_by_id = partial(find_at_once, own)


def send_inspect_command(inspect: Any, command: str, **arguments: Any) -> dict[str, Any]:
    """Send a remote command, and return the answers by node name.

    The public methods of ``inspect`` send only Celery's commands, not ours.
    """
    return inspect._request(command, **arguments) or {}


def is_made_by_decorator(task_class: Any) -> bool:
    """Whether ``@app.task`` has derived this class from the one that its user has written."""
    return "_decorated" in vars(task_class)


def is_asked_by_decorator() -> bool:
    """Whether it is ``@app.task`` that reads the attribute whose getter calls this function."""
    # Frame 1 is the getter, and frame 2 the code that reads the attribute.
    return sys._getframe(2).f_code.co_name == "_task_from_fun"


def is_asked_by_tracer() -> bool:
    """Whether it is Celery's tracer that reads the attribute whose getter calls this function."""
    return sys._getframe(2).f_globals.get("__name__") == "celery.app.trace"


def is_set_by_user(app: Any, name: str) -> bool:
    """Whether one of Celery's settings is set, under any of its names, and not only a default."""
    conf = app.conf
    conf.finalize()
    # Before 5.7, Celery's own value_set_for() misses names with a namespace, and old ones.
    return Settings({}, conf.maps[:-1], conf._keys, conf.prefix).get(name) is not None


def eager_next_steps() -> dict[str, Any]:
    """The ``chain`` or the ``chord`` that waits for the current eager task, under that name.

    Only the stack has them, because Celery puts neither into an eager request.
    """
    tracers = 0
    for frame, _ in walk_stack(sys._getframe()):
        place = frame.f_globals.get("__name__"), frame.f_code.co_name
        if place == ("celery.app.trace", "trace_task"):
            tracers += 1
        if tracers > 1:
            break  # the rest belongs to a task whose body has made this call
        if place != ("celery.canvas", "apply"):
            continue
        names = frame.f_locals
        canvas = names["self"]
        if canvas.subtask_type == "chain" and names.get("task") is not canvas.tasks[-1]:
            return {"chain": canvas}
        if canvas.subtask_type == "group" and frame.f_back:
            chord_header = frame.f_back.f_locals.get("tasks")
            if chord_header is canvas and frame.f_back.f_globals is frame.f_globals:
                return {"chord": frame.f_back.f_locals["body"]}
    return {}


def traced_outcome() -> Any:
    """What the current run has returned or raised; ``None`` until then.

    Celery passes it to the receivers of ``task_postrun``, but another one may come before ours.
    """
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_name == "trace_task":
            return frame.f_locals.get("retval")
    return None


def is_called_as_errback(task: Any) -> bool:
    """Whether Celery calls this task as an errback, or handles a run's end outside any task.

    The arguments would not tell, because an immutable signature gets none of the failed run's.
    """
    is_in_handler = False
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_name == "trace_task":
            return False
        is_errback = frame.f_code.co_name == "_call_task_errbacks"
        if is_errback and frame.f_locals.get("errback", {}).get("task") == task.name:
            return True
        if is_errback or frame.f_globals.get("__name__") == "celery.worker.request":
            is_in_handler = True
    return is_in_handler


def calling_request() -> Any:
    """The request of the innermost run that this code is in; ``None`` if there is none.

    In Celery 5.4, the public ``current_worker_task`` misses a task once that has called itself.
    """
    for task in reversed(_task_stack.stack):
        for request in reversed(task.request_stack.stack):
            if not request.called_directly:
                return request
    return None


def outermost_task() -> Any:
    """The first of the tasks that this code is in, even one that was called as a function."""
    return next(iter(_task_stack.stack), None)


def without_autoretry(task: Any) -> Any:
    """The task's function. Celery's wrapper for ``autoretry_for`` hides whether that is async."""
    return getattr(task, "_orig_run", task.run)


def live_receivers(signal: Any, sender: Any) -> list[Any]:
    """The receivers that a signal would call for this sender. Nothing public lists them."""
    return list(signal._live_receivers(sender))


def plain_arguments(task: Any, args: Any, kwargs: Any) -> Any:
    """The arguments of a pydantic task as Celery sends them: models as plain data."""
    dump = getattr(task, "_dump_pydantic_arguments", None)  # new in Celery 5.7
    return (args, kwargs) if dump is None else dump(args, kwargs)


def wake_with_others(result: Any) -> None:
    """Before Celery 5.7: have a result that has begun to wait woken even if others have its id.

    A backend wakes only the first result that waits for an id. And it forgets that one when any
    other is ready or deleted. The public way would be to poll, but a read does not keep
    the caller's timeout, and fails in a restart that the subscription survives.
    """
    backend = result.backend
    if "remove_pending_result" not in vars(backend):
        backend.remove_pending_result = partial(_remove_own_wait, backend.remove_pending_result)
    if other := _other_waiter(result):
        other.on_ready.then(lambda *_: _pass_outcome(other, result))
        result.singleton_woken_by = other  # the backend may have only a weak reference


def _remove_own_wait(remove: Callable[[Any], Any], result: Any) -> Any:
    other = _other_waiter(result)
    if other is None:
        return remove(result)
    if result._cache:
        _pass_outcome(result, other)
    return result


def _other_waiter(result: Any) -> Any:
    """The result that the backend will wake for this one's id, unless it is this one."""
    for waiters in getattr(result.backend, "_pending_results", ()):
        other = waiters.get(result.id)
        if other is not None and other is not result:
            return other
    return None


def _pass_outcome(ready: Any, waiting: Any) -> None:
    if not waiting._cache:
        waiting._cache = ready._cache
        waiting.on_ready(waiting)


def sentinel_pool(backend: Any) -> Any:
    """The connection pool of a result backend behind Sentinel: only that knows how it connects."""
    return backend._get_pool(**backend.connparams)


# --- pytest and Django ---------------------------------------------------------------------------


def is_in_test_runner() -> bool:
    """Whether pytest or Django's test runner runs this process.

    A program may merely have imported them, and a process that a test starts has their variables.
    """
    has_plugin = "_celery_singleton_lock_pytest" in sys.modules  # users can turn that off
    is_in_test = "pytest" in sys.modules and "PYTEST_CURRENT_TEST" in os.environ
    django_state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return has_plugin or is_in_test or hasattr(django_state, "saved_data")


def used_connections(handler: Any) -> list[Any]:
    """The connections of ``django.db.connections`` that this thread has used.

    ``all()`` would load the drivers of the others, and has ``initialized_only`` only since 4.1.
    """
    return [handler[alias] for alias in handler if hasattr(handler._connections, alias)]


def is_in_test_case(connection: Any) -> bool:
    """Whether Django's ``TestCase`` has begun a connection's transaction, which never commits."""
    if not hasattr(connection, "atomic_blocks"):  # new in Django 4.1
        return not sys.modules["django.db.transaction"].Atomic._ensure_durability
    return any(getattr(atomic, "_from_testcase", False) for atomic in connection.atomic_blocks[:1])


# --- kombu ---------------------------------------------------------------------------------------


#: The method with which each of kombu's virtual transports writes a message to one queue. All that
#: is public either names the queue as the routing key, or may reach several queues.
PUT = "_put"


def open_pulls(transport: Any) -> list[Any]:
    """The futures of a Pub/Sub transport's requests for messages, which outlive its consumer."""
    return list(getattr(transport, "_get_bulk_future_to_queue", ()))


def broker_redis_options(channel: Any) -> dict[str, Any]:
    """How a Redis broker is connected, as kombu has made it out of a URL and its options."""
    return channel._connparams()  # type: ignore[no-any-return]


def broker_prefix(channel: Any) -> str:
    """What a Redis channel puts before its keys. kombu takes ``None`` for no prefix too."""
    return channel.global_keyprefix or ""


def priority_lists(channel: Any, queue_name: str) -> list[str]:
    """The Redis lists of a queue, one for each priority: nothing public names them."""
    return [channel._q_for_pri(queue_name, step) for step in channel.priority_steps]


def priority_list(channel: Any, queue_name: str, payload: dict[str, Any]) -> str:
    """The Redis list of a queue in which this message belongs, by its priority."""
    return str(channel._q_for_pri(queue_name, channel._get_message_priority(payload)))


def bound_queues(channel: Any, exchange: str, routing_key: str) -> list[str]:
    """The queues that get a message with this route. Each public way would publish one."""
    return list(channel._lookup(exchange, routing_key))


def message_payload(message: Any) -> dict[str, Any]:
    """A message as it is stored in Redis. ``serializable()`` would drop its compression."""
    return message._raw  # type: ignore[no-any-return]


def deliver(consumer: Any, message: Any) -> None:
    """Have a consumer receive a message that its own channel has not fetched."""
    consumer._receive_callback(message)


def wrap_fetches(channel: Any, start: Callable[..., None], read: Callable[..., None]) -> None:
    """Wrap how a Redis channel sends its BRPOP, and how the main loop has it read the answer.

    Each wrapper gets kombu's method first. The public way would be a transport of our own, which
    users would have to name in their settings.
    """
    channel._brpop_start = partial(start, channel._brpop_start)
    for command, handler in channel.handlers.items():
        if handler == channel._brpop_read:
            channel.handlers[command] = partial(read, handler)


def ensure_fetch(channel: Any) -> None:
    """Have a Redis channel send its BRPOP, unless it has. The public way waits for the answer."""
    if not channel._in_poll:
        channel._brpop_start()


def finish_fetch(channel: Any) -> None:
    """Wait for the end of a Redis channel's BRPOP, a second by default.

    Cancelling the consumer does not end it, and the only public way is to close the channel. If
    the consumer is cancelled, kombu requeues a message that arrives.
    """
    if channel._in_poll:
        with suppress(Empty):
            channel._brpop_read()


def close_despite_failed_fetch(channel: Any) -> None:
    """Have a Redis channel close at the first try, even if its BRPOP has lost the connection.

    kombu would give up at that error. Celery 5.7 then tries again when kombu has forgotten the
    broker's address, and the ``AttributeError`` ends a worker that has unacknowledged messages.
    """
    close = channel.close

    def finish_and_close() -> None:
        with suppress(*channel.connection_errors):
            finish_fetch(channel)
        close()

    channel.close = finish_and_close


def acknowledge_in_turn(channel: Any) -> None:
    """Keep the greenlets that acknowledge messages within half of a Redis channel's connections.

    In Celery 5.7 each one acknowledges by itself, and kombu raises an error once all connections
    are in use, ten by default. Its message would run again. That is likely when many runs start
    together, as after a pause. kombu has no option to wait for a connection.
    """
    turns = threading.Semaphore(max(1, channel.pool.max_connections // 2))

    def in_turn(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with turns:
            method(*args, **kwargs)

    channel.basic_ack = partial(in_turn, channel.basic_ack)
    channel.basic_reject = partial(in_turn, channel.basic_reject)


def always_read_fetches(channel: Any) -> None:
    """Have a Redis channel read the answer to its BRPOP, even if the prefetch limit is reached.

    A worker can reach the limit after it has asked, as when a parked run starts. kombu would leave
    the message in the socket until a task has ended, and a kill would lose it during all that time.
    If ``AtomicPop`` has recorded it, nobody would renew it meanwhile, so it could come twice.
    Nothing public tells whether a BRPOP is under way. kombu still sends no new one at the limit.
    """
    can_consume = channel.qos.can_consume
    channel.qos.can_consume = lambda: bool(channel._in_poll) or can_consume()


def unrestored(channel: Any) -> list[Any]:
    """The messages that a closed Redis channel has failed to restore. It does not report them.

    Some may have been acknowledged since, and some restored before it failed.
    """
    return list(channel.qos._delivered.values())


def sqs_queue_url(channel: Any, queue_name: str) -> str | None:
    """The URL of an SQS queue; ``None`` if there is none. Each public way would create it."""
    return channel._queue_cache.get(channel.canonical_queue_name(queue_name))  # type: ignore[no-any-return]


def consumer_tags(consumer: Any) -> dict[str, str]:
    """Queue name → consumer tag: a message carries its tag, and not its queue."""
    return getattr(consumer, "_active_tags", {})


def queue_named(consumer: Any, name: str) -> Any:
    """The queue of that name, as it was declared on the consumer's channel."""
    return consumer._queues[name]


def restart_consuming(consumer: Any, queue_name: str) -> None:
    """Give a queue another consumer tag, and wait for no answer. The caller cancels the old one.

    The public way waits twice, and declares the queue again.
    """
    del consumer._active_tags[queue_name]
    consumer._basic_consume(queue_named(consumer, queue_name), no_ack=consumer.no_ack, nowait=True)
