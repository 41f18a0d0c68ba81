"""What becomes of a message that kills its worker, or outlasts RabbitMQ's patience."""

from __future__ import annotations

from contextlib import suppress

import pytest
from kombu import Connection

from celery_singleton_lock import DeliveryLimitError
from support.apps.worker_app import open_gate
from support.started.rabbitmq_troubles import DEAD_LETTERS
from support.tasks.broker_tasks import tasks
from support.waiting import DEADLINE, wait_until
from support.worker.tiers import SLOW
from support.worker.worker_fleet import NO_REMOTE_CONTROL, needs_quorum_queues
from timeline import overlaps

pytestmark = SLOW

SETTINGS = {"include": ["support.tasks.broker_tasks"], **NO_REMOTE_CONTROL}


@pytest.fixture
def dead_letters(rabbitmq):
    """How many messages a queue has, which is made for the first question."""
    with Connection(rabbitmq.url) as connection:
        declare = connection.default_channel.queue_declare
        yield lambda name: declare(name, durable=True, auto_delete=False).message_count


@pytest.fixture
def die(dead_letters, label):
    """Sends runs for one lock that kill their worker, until all are in that other queue."""

    def die(fleet, deadly, name):
        before = dead_letters(name)
        (worker,) = fleet.start()
        sent = fleet.send(tasks.kill, label, count=deadly)

        def are_dead_letters():
            if worker.container.status == "exited":
                worker.container.start()  # as a supervisor does
            return dead_letters(name) == before + deadly

        wait_until(are_dead_letters, "all have ended")
        return sent

    return die


@needs_quorum_queues
@pytest.mark.parametrize("deadly", [1, 2], ids="{} of them".format)
def test_runs_that_kill_their_worker_stop_at_the_queues_delivery_limit(
    new_fleet, die, history, label, deadly
):
    # Given a queue that lets a message return 3 times
    fleet = new_fleet("limited", **SETTINGS)

    sent = die(fleet, deadly, f"{fleet.queue}-dead")

    # Then it has started four times at most, whether we counted that or RabbitMQ
    runs = history.runs(label)
    for result in sent:
        assert sum(run.task_id == result.id for run in runs) <= 4
        if result.ready():
            with pytest.raises(DeliveryLimitError, match="its queue's delivery limit of 3"):
                result.get()


@needs_quorum_queues
def test_a_run_that_kills_its_process_is_dead_lettered_although_others_use_its_lock(
    new_fleet, dead_letters, history, label
):
    # Given a queue that lets a message return 3 times, and a lock that is never free for long
    fleet = new_fleet("limited", **SETTINGS)
    assert dead_letters(f"{fleet.queue}-dead") == 0
    fleet.start()
    (deadly,) = fleet.send(tasks.kill_process, label, True)
    others = fleet.send(tasks.kill_process, label, count=200)

    for result in others:
        result.get(timeout=DEADLINE)

    wait_until(lambda: dead_letters(f"{fleet.queue}-dead") == 1, "it has ended")
    assert sum(run.task_id == deadly.id for run in history.runs(label)) == 4


@needs_quorum_queues
def test_a_run_that_kills_its_worker_stops_at_the_delivery_limit_of_a_rabbitmq_policy(
    new_fleet, die, troubled, history, label
):
    with troubled("it takes a message back 3 times"):
        (sent,) = die(new_fleet("quorum", **SETTINGS), 1, DEAD_LETTERS)

    assert [run.task_id for run in history.runs(label)] == [sent.id] * 4


@pytest.mark.parametrize("kind", ["direct", pytest.param("quorum", marks=needs_quorum_queues)])
def test_runs_can_wait_longer_than_rabbitmqs_consumer_timeout(
    new_fleet, rabbitmq, troubled, history, label, kind
):
    if kind == "direct" and rabbitmq.version >= (4, 3):
        pytest.skip("since 4.3 RabbitMQ does not wait so for messages of classic queues")
    elsewhere, fleet = new_fleet("direct", **SETTINGS), new_fleet(kind, **SETTINGS)
    elsewhere.start()
    holder = elsewhere.send(tasks.wait, label)
    history.wait_for_starts(label)
    with troubled("it waits 3 s for an acknowledgement"):
        (worker,) = fleet.start()
        waiting = fleet.send(tasks.wait, label, count=5)

        def has_closed():
            with suppress(AssertionError):
                return wait_until(lambda: "acknowledgement" in worker.logs(), "now", timeout=6)
            # RabbitMQ 4.3 may have them all under consumer tags that are cancelled. It waits for
            # those as long as it takes, so the tag of now needs a message.
            waiting.extend(fleet.send(tasks.wait, label))
            return False

        wait_until(has_closed, "it has closed the channel")
        (plain,) = fleet.send(tasks.answer)

        assert plain.get(timeout=DEADLINE) == "done"
        open_gate(label)
        for result in holder + waiting:
            assert result.get(timeout=DEADLINE) == result.id
    runs = history.wait_for_ends(label, count=1 + len(waiting))
    assert len(runs) == 1 + len(waiting)
    assert overlaps(runs) == 0
