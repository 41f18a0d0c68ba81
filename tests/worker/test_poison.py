"""What becomes of a message that kills its worker, or outlasts RabbitMQ's patience."""

from __future__ import annotations

from contextlib import suppress

import pytest
from kombu import Connection

import broker_tasks
from celery_singleton_lock import DeliveryLimitError
from one_queue import KINDS, needs_quorum_queues
from rabbitmq_troubles import DEAD_LETTERS
from timeline import overlaps
from waiting import DEADLINE, wait_until
from worker_app import open_gate

pytestmark = pytest.mark.table


@pytest.fixture
def dead_letters(rabbitmq):
    """How many messages a queue has, which is made for the first question."""
    with Connection(rabbitmq.url) as connection:
        declare = connection.default_channel.queue_declare
        yield lambda name: declare(name, durable=True, auto_delete=False).message_count


@pytest.fixture
def die(dead_letters, label):
    """Sends runs for one lock that kill their worker, until all are in that other queue."""

    def die(queue, deadly, name):
        before = dead_letters(name)
        (worker,) = queue.start()
        sent = queue.send(broker_tasks.kill, label, count=deadly)

        def are_dead_letters():
            if worker.container.status == "exited":
                worker.container.start()  # as a supervisor does
            return dead_letters(name) == before + deadly

        wait_until(are_dead_letters, "all have ended")
        return sent

    return die


@needs_quorum_queues
@pytest.mark.parametrize("deadly", [1, 2], ids="{} of them".format)
def test_runs_that_kill_their_worker_end_as_their_queue_says(
    new_queue, die, history, label, deadly
):
    # Given a queue that lets a message return 3 times
    queue = new_queue("limited")

    sent = die(queue, deadly, f"{queue.name}-dead")

    # Then it has started four times at most, whether we counted that or RabbitMQ
    runs = history.runs(label)
    for each in sent:
        assert sum(run.task_id == each.id for run in runs) <= 4
        if each.ready():
            with pytest.raises(DeliveryLimitError, match="its queue's delivery limit of 3"):
                each.get()


@needs_quorum_queues
def test_a_run_that_kills_its_process_ends_although_others_use_its_lock(
    new_queue, dead_letters, history, label
):
    # Given a queue that lets a message return 3 times, and a lock that is never free for long
    queue = new_queue("limited")
    assert dead_letters(f"{queue.name}-dead") == 0
    queue.start()
    (deadly,) = queue.send(broker_tasks.kill_process, label, True)
    others = queue.send(broker_tasks.kill_process, label, count=200)

    for each in others:
        each.get(timeout=DEADLINE)

    wait_until(lambda: dead_letters(f"{queue.name}-dead") == 1, "it has ended")
    assert sum(run.task_id == deadly.id for run in history.runs(label)) == 4


@needs_quorum_queues
def test_a_run_that_kills_its_worker_ends_as_a_policy_says(
    new_queue, die, troubled, history, label
):
    with troubled("it takes a message back 3 times"):
        (sent,) = die(new_queue("quorum"), 1, DEAD_LETTERS)

    assert [run.task_id for run in history.runs(label)] == [sent.id] * 4


@pytest.mark.parametrize("kind", KINDS)
def test_runs_wait_for_longer_than_rabbitmq_does(
    new_queue, rabbitmq, troubled, history, label, kind
):
    if kind == "direct" and rabbitmq.version >= (4, 3):
        pytest.skip("since 4.3 RabbitMQ does not wait so for messages of classic queues")
    elsewhere, queue = new_queue("direct"), new_queue(kind)
    elsewhere.start()
    holder = elsewhere.send(broker_tasks.wait, label)
    history.wait_for_starts(label)
    with troubled("it waits 3 s for an acknowledgement"):
        (worker,) = queue.start()
        waiting = queue.send(broker_tasks.wait, label, count=5)

        def has_closed():
            with suppress(AssertionError):
                return wait_until(lambda: "acknowledgement" in worker.logs(), "now", timeout=6)
            # RabbitMQ 4.3 may have them all under consumer tags that are cancelled. It waits for
            # those as long as it takes, so the tag of now needs a message.
            waiting.extend(queue.send(broker_tasks.wait, label))
            return False

        wait_until(has_closed, "it has closed the channel")
        (plain,) = queue.send(broker_tasks.answer)

        assert plain.get(timeout=DEADLINE) == "done"
        open_gate(label)
        for each in holder + waiting:
            assert each.get(timeout=DEADLINE) == each.id
    runs = history.wait_for_ends(label, count=1 + len(waiting))
    assert len(runs) == 1 + len(waiting)
    assert overlaps(runs) == 0
