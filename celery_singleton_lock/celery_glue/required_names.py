"""The names in Celery and its libraries that we depend on, beyond what their user guides promise.

:data:`TABLE` has each such name that we use, override, wrap or replace. A new release may drop any
of them, so a starting worker looks for those that it needs: see ``worker/worker_check``.

To add a name, put it into a :class:`Row` under the condition on which it is used. To learn what
follows without it, rename it in a copy of the library, as ``tests/worker/test_new_celery.py`` does.
"""

from __future__ import annotations

import dis
import inspect
import math
import re
from collections.abc import Iterator
from importlib import import_module
from pkgutil import resolve_name
from types import CodeType
from typing import Any, NamedTuple

#: Library → the oldest and the newest release that the tests have run with.
TESTED = {
    "celery": ("5.4", "5.7.0"),
    "kombu": ("5.4", "5.7.0"),
    "billiard": ("4.3", "4.3.2"),
    "amqp": ("5.4", "5.4.2"),
    "redis": ("5.2", "8.2.1"),
}


class Row(NamedTuple):
    """Names that have the same owner, and the same consequence if one of them is missing.

    Attributes:
        owner: The module or class that has them. Or else the class or function that assigns them.
        names: Separated by spaces.
        harm: Ends the warning's "…, so". If empty, the worker would crash, lose tasks or
            let locked tasks overlap, so it refuses to start.
        since: The first release of the owner's library that has them, if an older one is supported.
        until: The first release that no longer has them, if we need them only before that.
    """

    owner: str
    names: str
    harm: str = ""
    since: tuple[int, ...] = ()
    until: tuple[float, ...] = (math.inf,)


TASK = "celery.app.task:Task"
REQUEST = "celery.worker.request:Request"
CONSUMER = "celery.worker.consumer.consumer:Consumer"
STATE = "celery.worker.state"
WORKER = "celery.worker.worker:WorkController"
POOL = "celery.concurrency.base:BasePool"
REDIS = "kombu.transport.redis:Channel"
SQS = "kombu.transport.SQS:Channel"
VIRTUAL = "kombu.transport.virtual.base"
KOMBU_CONSUMER = "kombu.messaging:Consumer"
PUB_SUB = "kombu.transport.gcpubsub:Transport"

LATE = "the lock of a task that has ended, or was killed or revoked, may be released late"
SLOW = "a task that waits for its lock may start late"
UNRESTORED = "after a shutdown or a lost connection, waiting tasks may be redelivered late"
UNRECORDED = "a worker that crashes while tasks wait in it is more likely to lose a message"
UNLIMITED = "a task may outlast its time limit if its worker reconnects to the broker"
UNREAD = "a worker that stops or reconnects may miss the end of a task"
PROTOCOL_1 = "a task of protocol 1 may fail or be lost if it has to wait"
NO_BACKLOGS = "long lines of waiting tasks cannot be moved to backlogs"
UNBOUND = "if several threads make the first calls of a task at once, they may send duplicates"
UNCHECKED = "manage.py check does not check lock options"
SPARES = "a call that is sent again may get task_prerun, or a start of its rate_limit, twice"
BACKLOGS = [Row(CONSUMER, "controller"), Row("celery.worker.components:Pool", "max_concurrency")]

#: The condition on which a process needs the names → their rows.
TABLE: dict[str, list[Row]] = {
    # To import the package and bind a task. Without that, no worker would check the rest.
    "import": [
        Row(TASK, "bind"),
        Row("celery.app.base:PendingConfiguration", "data"),
        Row("celery._state", "_task_stack"),
        Row("celery.app.annotations", "resolve_all"),
        Row("celery.app.autoretry", "add_autoretry_behaviour"),
        Row("celery.app.control:Control", "broadcast"),
        Row("celery.app.utils", "Settings"),
        Row("celery.app.task", "Context"),
        Row("celery.app.trace", "build_tracer"),
        Row("celery.utils.collections", "LimitedSet"),
        Row("celery.utils.collections:ChainMap", "changes"),
        Row("celery.utils.collections:ConfigurationView.__init__", "_keys"),
        Row("celery.utils.functional", "maybe_list"),
        Row("celery.utils.saferepr", "saferepr"),
        Row("celery.utils.time", "maybe_iso8601 maybe_make_aware maybe_timedelta"),
        Row("billiard.einfo", "ExceptionInfo ExceptionWithTraceback"),
        Row("billiard.process", "current_process"),
        Row("celery.result:AsyncResult", "_set_cache"),
        Row("kombu.utils.functional", "retry_over_time"),
        Row("kombu.utils.imports", "symbol_by_name"),
        Row("kombu.utils.json", "JSONEncoder dumps object_hook"),
    ],
    # Every worker, also with singleton_enabled=False.
    "always": [
        Row(TASK, "request_stack"),
        Row(REQUEST, "request_dict message body"),
        Row(CONSUMER, "on_task_request apply_eta_task"),
        Row(WORKER, "task_events"),
        Row(STATE, "requests revoked active_requests"),
        Row("celery.utils.threads:LocalStack", "top stack"),
        Row("celery.worker.control", "Panel revoke terminate revoke_by_stamped_headers"),
        Row("billiard.einfo:ExceptionInfo", "exception"),
        Row("billiard.einfo:ExceptionWithTraceback", "exc"),
    ],
    # Every worker with locks. The conditions below this one imply it.
    "locks": [
        Row(TASK, "before_start start_strategy Strategy"),
        Row(TASK, "after_return", LATE),
        Row("celery.app.amqp:AMQP", "send_task_message"),
        Row("celery.app.base:Celery", "_finalize_mutex", UNBOUND),
        Row(REQUEST, "acknowledged time_start time_limits acknowledge reject"),
        Row(REQUEST, "on_failure on_timeout cancel _announce_revoked stamps stamped_headers", LATE),
        Row(REQUEST, "on_success", SLOW),
        Row(REQUEST, "execute_using_pool", "a task may run a second time if its worker stops"),
        Row(REQUEST, "send_event", "monitors may show a skipped task as STARTED"),
        Row(REQUEST, "_announce_cancelled _already_cancelled", "a cancelled task may be lost"),
        Row(REQUEST, "_already_revoked", "task_revoked may be sent twice for one task"),
        Row("celery.app.task:Context", "_protected", "a task that calls itself shares its request"),
        Row("celery.worker.consumer.control", "Control"),
        Row("celery.worker.control", "_find_requests_by_id", "terminate may miss a running task"),
        Row(REQUEST, "_context", "the rest of a discarded task's chain or chord gets no result"),
        Row(REQUEST, "_eta_timer_entry", "lost connections leave timers in memory", (5, 7)),
        Row(CONSUMER, "loop conninfo call_soon initial_prefetch_count task_buckets"),
        Row(CONSUMER, "channel_errors connection_errors ensure_connected"),
        Row(CONSUMER, "_limit_post_eta", "a task with rate_limit may delay others in an outage"),
        Row(CONSUMER, "perform_pending_operations", UNRESTORED),
        Row(CONSUMER, "add_task_queue cancel_task_queue", "cancel_consumer keeps waiting tasks"),
        Row(WORKER, "pool_cls pool_putlocks time_limit soft_time_limit use_eventloop"),
        Row(POOL, "num_processes uses_semaphore limit flush"),
        Row(STATE, "reserved_requests task_ready should_stop should_terminate maybe_shutdown"),
        Row(STATE, "revoked_stamps", LATE),
        Row(STATE, "task_scheduled", "inspect query_task does not show waiting tasks", (5, 7)),
        Row("celery.app.amqp:Queues", "aliases consume_from"),
        Row("celery.app.routes", "prepare MapRoute"),
        Row(
            "celery.backends.base:Backend",
            "on_chord_part_return",
            "a chord may miss a skipped task",
        ),
        Row("celery.backends.base:Backend", "_call_task_errbacks", "an errback waits for its lock"),
        Row(
            "celery.utils.dispatch:Signal", "receivers lock sender_receivers_cache _live_receivers"
        ),
        Row("kombu.asynchronous.hub:Hub", "readers reset"),
        Row("celery.utils.threads:LocalStack", "push pop"),
        Row("celery.worker.consumer.tasks:Tasks", "task_consumer qos"),
        Row("kombu.common:QoS", "increment_eventually decrement_eventually value"),
        Row("kombu.connection:Connection", "alt"),
        Row("kombu.serialization:SerializerRegistry", "type_to_name", PROTOCOL_1),
        Row("kombu.transport.base:Transport", "driver_type"),
    ],
    # By the pool.
    "prefork": [
        Row(REQUEST, "on_accepted _apply_result worker_pid"),
        Row(POOL, "maintain_pool"),
        Row("celery.concurrency.prefork:TaskPool", "_pool", SLOW),
        Row("celery.concurrency.asynpool:AsynPool", "_all_inqueues", SLOW),
        Row("kombu.asynchronous.hub:Hub", "consolidate_callback", SLOW),
        Row("billiard.pool:ApplyResult", "ready _cache _job _time_accepted"),
        Row("billiard.pool:ApplyResult", "_timeout", UNLIMITED),
        Row("celery.concurrency.asynpool:AsynPool", "_on_hard_timeout", UNLIMITED),
        Row("billiard.pool:ApplyResult", "_write_to discard", "a shutdown may repeat a task"),
        Row("celery.concurrency.asynpool:ResultHandler", "_recv_message", UNREAD),
        Row("billiard.pool:Pool", "index", "the files of Prometheus metrics may pile up"),
    ],
    # If one of these is missing, no run goes on deck.
    "deck": [
        Row("billiard.pool:ApplyResult", "_timeout _soft_timeout", SLOW),
        Row("billiard.pool:ApplyResult", "_on_timeout_set _on_timeout_cancel", SLOW),
    ],
    # If one of these is missing, no run gets a slot out of turn.
    "precedence": [
        Row(WORKER, "semaphore", SLOW),
        Row("celery.concurrency.asynpool:AsynPool", "outbound_buffer", SLOW),
        Row("kombu.asynchronous.semaphore:LaxBoundedSemaphore", "release _waiting", SLOW),
    ],
    # The app has a task whose calls can be sent again.
    "spare copies": [
        Row(TASK, "__trace__", SPARES),
        Row(CONSUMER, "_limit_move_to_pool _schedule_bucket_request", SPARES),
        Row("kombu.utils.limits:TokenBucket", "timestamp capacity fill_rate contents pop", SPARES),
    ],
    "spawn": [Row(POOL, "options"), Row("billiard.heap", "Arena")],
    "solo": [Row(REQUEST, "send_event")],
    # By the broker's driver_type.
    "redis": [
        *BACKLOGS,
        Row(REDIS, "pool ack_emulation visibility_timeout global_keyprefix _in_poll _brpop_read"),
        Row(REDIS, "unacked_key unacked_index_key _put _q_for_pri _get_message_priority"),
        Row(REDIS, "connection_errors basic_ack basic_reject"),
        Row(POOL, "is_green"),
        Row(REDIS, "priority_steps", SLOW),
        Row(REDIS, "_brpop_start handlers client", UNRECORDED),
        Row(f"{VIRTUAL}:QoS", "prefetch_count can_consume_max_estimate", UNRECORDED),
        Row("kombu.transport.redis:QoS", "_delivered", UNRESTORED),
        Row(REDIS, "_lookup", UNRESTORED),
        Row(f"{VIRTUAL}:QoS", "ack append can_consume"),
        Row(f"{VIRTUAL}:Message", "_raw"),
        Row(KOMBU_CONSUMER, "on_message _receive_callback"),
    ],
    "amqp": [
        *BACKLOGS,
        Row(CONSUMER, "create_task_handler", "a task that was rejected in a backlog may still run"),
        Row(CONSUMER, "qos_global", "RabbitMQ gets a needless command at each connection", (5, 7)),
        Row(KOMBU_CONSUMER, "on_message _active_tags _queues _basic_consume"),
        Row("kombu.asynchronous.hub:Hub", "on_tick"),
        Row("kombu.common:QoS", "callback", "the worker may prefetch too many messages"),
        Row("kombu.connection:Connection", "qos_semantics_matches_spec"),
        Row("kombu.transport.pyamqp:Channel", "message_to_python send_method"),
        Row("kombu.utils.limits:TokenBucket", "contents"),
        Row("amqp.channel:Channel", "callbacks"),
        Row("amqp.connection:Connection", "Channel channel_max"),
        Row("amqp.channel:Channel", "no_ack_consumers", "waiting tasks may hold up their queue"),
        Row("amqp.connection:Connection", "frame_writer", NO_BACKLOGS),
        Row("amqp.connection:Connection", "sock server_properties", SLOW),
        Row("amqp.method_framing", "frame_writer", NO_BACKLOGS),
    ],
    "sqs": [
        Row(SQS, "_queue_cache canonical_queue_name sqs wait_time_seconds closed"),
        Row(f"{VIRTUAL}:QoS", "ack can_consume_max_estimate"),
        Row(POOL, "is_green"),
    ],
    "gcpubsub": [Row(PUB_SUB, "_get_bulk_future_to_queue", SLOW, (5, 5))],
    "other broker": [
        Row(f"{VIRTUAL}:Channel", "_put basic_reject"),
        Row(f"{VIRTUAL}:QoS", "append restore_at_shutdown"),
        Row("celery.worker.strategy", "hybrid_to_proto2", PROTOCOL_1),
    ],
    # The app has a task with lock_scope="workflow"; and the pool spawns its processes.
    "workflow": [
        Row(TASK, "on_replace", "an eager replace() in a workflow task may fail"),
        Row(REQUEST, "errbacks chord worker_pid"),
        Row(CONSUMER, "strategies"),
        Row(REQUEST, "revoked", LATE),
        Row("billiard.einfo:ExceptionInfo", "internal"),
    ],
    "workflow, spawn": [Row(TASK, "__trace__")],
    # The package is in INSTALLED_APPS.
    "django": [
        Row("celery.app.base:Celery", "_fixups", UNCHECKED),
        Row("celery.fixups.django:DjangoFixup", "worker_fixup", UNCHECKED),
        Row("celery.fixups.django:DjangoWorkerFixup", "validate_models", UNCHECKED),
    ],
    # The lock store's address comes from Celery's settings, and reading it has failed.
    "address": [
        Row("celery.backends.redis:RedisBackend", "connparams _get_pool"),
        Row(REDIS, "_connparams pool global_keyprefix"),
    ],
    # Only commands and callers use these, or nothing but a message changes. No worker checks them.
    "tools": [
        Row("celery.app.base:Celery._task_from_fun", "_decorated __header__"),
        Row("celery.app.base:Celery", "_task_from_fun _pool _local"),
        Row("celery.app.base:Celery", "_backend_cache", since=(5, 7)),
        Row("celery.app.amqp:AMQP", "_producer_pool"),
        Row(CONSUMER, "update_strategies"),
        Row(TASK, "_dump_pydantic_arguments", since=(5, 7)),
        Row("celery.app.autoretry:add_autoretry_behaviour", "_orig_run"),
        Row("celery.app.control:Inspect", "_request"),
        Row("celery.app.utils", "find_app"),
        Row("celery.backends.base:Backend", "_pending_results"),
        Row("celery.backends.asynchronous:AsyncBackendMixin", "remove_pending_result"),
        Row("celery.result:AsyncResult", "_cache _iter_meta on_ready"),
        Row("celery.platforms", "EX_UNAVAILABLE"),
        Row("django.db.transaction:Atomic", "_from_testcase", since=(4, 1)),
        Row("django.db.transaction:Atomic", "_ensure_durability", until=(4, 1)),
        Row("django.utils.connection:BaseConnectionHandler", "_connections"),
        Row("django.test.utils", "_TestState"),
        Row("billiard.common", "TERM_SIGNAME"),
        Row("kombu.utils.encoding", "bytes_to_str"),
        Row("kombu.transport.redis:Transport", "brpop_timeout", since=(5, 6)),
        Row(REDIS, "keyprefix_queue sep"),
    ],
}


def missing(*conditions: str) -> list[Row]:
    """A row for each name that is needed on one of these conditions, and is not installed."""
    return [
        row._replace(names=name)
        for condition in conditions
        for row in TABLE.get(condition, ())
        for name in row.names.split()
        if not _has(row.owner, name) and row.since <= _release(row) < row.until
    ]


def explain(rows: list[Row]) -> str:
    """A line for each missing name, with what follows from that and what to do."""
    return "\n".join(
        f"{library} {_version(row)} has no {row.names} in {row.owner}, so "
        f"{row.harm or 'this package cannot work with it'}. {library} {oldest} to {newest} is "
        f'tested. Upgrade celery-singleton-lock, or pin "{library}<={newest}"'
        for row in rows
        for library in [row.owner.partition(".")[0]]
        for oldest, newest in [TESTED[library]]
    )


def _version(row: Row) -> str:
    return str(import_module(row.owner.partition(".")[0]).__version__)


def _release(row: Row) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", _version(row))))


def _has(path: str, name: str) -> bool:
    """Whether the owner has this attribute, or its compiled code assigns it to an instance."""
    try:
        owner = resolve_name(path)
    except (ImportError, AttributeError):
        return False
    if hasattr(owner, name):
        return True
    if inspect.isfunction(owner):  # it makes a class, from a dict with this key
        return repr(name) in repr(owner.__code__.co_consts)
    members = (member for base in getattr(owner, "__mro__", ()) for member in vars(base).values())
    return any(_assigns(code, name) for member in members for code in _codes(member))


def _codes(member: Any) -> Iterator[CodeType]:
    """The code of a function and of those inside it; nothing for any other object."""
    code = inspect.unwrap(member).__code__ if inspect.isfunction(member) else member
    if isinstance(code, CodeType):
        yield code
        for constant in code.co_consts:
            yield from _codes(constant)


def _assigns(code: CodeType, name: str) -> bool:
    steps = dis.get_instructions(code) if name in code.co_names else ()
    return any(step.opname == "STORE_ATTR" and step.argval == name for step in steps)


if _absent := missing("import"):  # the package imports this module first
    raise ImportError(f"celery-singleton-lock: {explain(_absent)}")
