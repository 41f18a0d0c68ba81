"""Tasks for the tests of what only Amazon SQS has; see worker_app."""

from __future__ import annotations

from functools import partial

from support.apps.worker_app import _recorded, _wait_at_gate, by_label

waiting = partial(by_label, on_conflict="wait")


@waiting(acks_late=True)
def fail_at_gate(self, label):
    """Fails when its gate is open. A failure leaves no mark, so each copy would run too."""
    with _recorded(self, label):
        _wait_at_gate(label)
        raise ValueError(label)


@waiting(acks_late=True, acks_on_failure_or_timeout=False)
def leave_to_sqs(self, label):
    """Fails, and is not acknowledged: the usual way to use a dead-letter queue."""
    with _recorded(self, label):
        raise ValueError(label)


@by_label(acks_late=True, ignore_result=True)
def hold_without_result(self, label):
    """A stored result would keep a copy from running, too."""
    with _recorded(self, label):
        _wait_at_gate(label)


@by_label(on_conflict="skip", acks_late=True, reject_on_worker_lost=True)
def skip_late(self, label):
    """A new call is skipped whoever has the lock, even a manual lock."""
    with _recorded(self, label):
        _wait_at_gate(label)
    return label


@waiting(lock_limit=6)
def hold_one_of_six(self, label):
    """Its lock has room for more runs than a worker has slots."""
    with _recorded(self, label):
        _wait_at_gate(label)


@waiting
def describe_message(self, label):
    """Returns the properties of its message, and the message attributes that SQS has for it."""
    properties = self.request.properties
    received = properties["delivery_info"]["sqs_message"]
    attributes = {
        name: attribute.get("StringValue") or attribute["BinaryValue"]
        for name, attribute in received.get("MessageAttributes", {}).items()
    }
    return {name: value for name, value in properties.items() if name[0].isupper()}, attributes


@by_label(lock_debounce=8, acks_late=True, reject_on_worker_lost=True)
def debounced(self, label):
    with _recorded(self, label):
        return label
