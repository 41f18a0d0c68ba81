"""What becomes of a run that finds a held lock: the policies, and R5 above them."""

from __future__ import annotations

from dataclasses import FrozenInstanceError, replace
from typing import get_args

import pytest

from celery_singleton_lock.celery_glue.static_types import PolicyName, ScopeName
from celery_singleton_lock.errors import ConfigurationError, Holder
from celery_singleton_lock.options import policies
from celery_singleton_lock.options.lock_options import SCOPES
from celery_singleton_lock.options.policies import (
    LONGEST_DELAY,
    POLICIES,
    SHORTEST_DELAY,
    Block,
    Conflict,
    Fail,
    Requeue,
    Skip,
    policy_name,
    requeue_delay,
)

MET = Conflict("shop.buy", "mine", "key", Holder("theirs", "celery@there", 7, 1.0, 1))


def decide(name, conflict):
    return policies.decide(POLICIES[name], conflict)


def test_a_duplicate_is_skipped_fails_or_is_requeued_according_to_its_policy():
    assert decide("skip", MET) == Skip()
    assert isinstance(decide("fail", MET), Fail)
    assert isinstance(decide("wait", MET), Requeue)


def test_a_callable_gets_a_frozen_conflict_and_returns_a_policy():
    seen = []

    assert policy_name(lambda conflict: seen.append(conflict) or "skip", MET) == "skip"
    assert seen == [MET]
    with pytest.raises(FrozenInstanceError):
        MET.task_id = "x"


def test_the_error_for_an_unknown_policy_from_a_callable_lists_the_valid_ones():
    with pytest.raises(ConfigurationError, match=r"shop\.buy.*'ignore'.*'skip'"):
        policy_name(lambda conflict: "ignore", MET)


@pytest.mark.parametrize("policy", ["skip", "fail"])
@pytest.mark.parametrize(
    "change", [{"retries": 1}, {"is_redelivered": True}, {"requeues": 1}, {"task_id": "theirs"}]
)
def test_retries_redeliveries_and_requeued_runs_are_requeued_under_any_policy(policy, change):
    assert isinstance(decide(policy, replace(MET, **change)), Requeue)


def test_wait_fails_when_its_wait_timeout_is_over_and_not_before():
    waits = replace(MET, lock_wait_timeout=10.0, requeues=3)

    assert isinstance(decide("wait", replace(waits, waited=9.9)), Requeue)
    assert decide("wait", replace(waits, waited=9.9)).countdown <= 0.1 + 1e-9
    assert isinstance(decide("wait", replace(waits, waited=10.0)), Fail)


@pytest.mark.parametrize("policy", ["wait"])
@pytest.mark.parametrize("change", [{"retries": 1}, {"is_redelivered": True}])
def test_retries_and_redeliveries_have_no_wait_timeout(policy, change):
    late = replace(MET, lock_wait_timeout=10.0, waited=10.0, delay=0.2, **change)

    assert decide(policy, late) == Requeue(0.2)


def test_a_conflict_with_itself_has_no_wait_timeout():
    with_itself = replace(MET, task_id="theirs", lock_wait_timeout=10.0, waited=99.0)

    assert isinstance(decide("wait", with_itself), Requeue)


def test_runs_without_a_task_id_are_not_taken_for_one_another():
    nobody = replace(MET, task_id="", holder=replace(MET.holder, task_id=""))

    assert decide("skip", nobody) == Skip()


@pytest.mark.parametrize("change", [{}, {"retries": 1}])
def test_an_eager_run_waits_in_place(change):
    assert decide("wait", replace(MET, is_eager=True, **change)) == Block(60.0)


@pytest.mark.parametrize("change", [{"task_id": "theirs"}, {"is_holder_queued": True}])
def test_an_eager_run_fails_if_the_holder_is_itself_or_still_queued(change):
    outcome = decide("wait", replace(MET, is_eager=True, **change))

    assert isinstance(outcome, Fail)
    assert "cannot be requeued" in outcome.reason


def test_an_eager_run_waits_for_what_is_left_of_its_wait_timeout():
    eager = replace(MET, is_eager=True, lock_wait_timeout=10.0)

    assert decide("wait", replace(eager, waited=4.0)) == Block(6.0)
    assert isinstance(decide("wait", replace(eager, waited=10.0)), Fail)


def test_requeue_delays_grow_with_jitter_up_to_a_cap():
    firsts = {requeue_delay(0) for _ in range(100)}
    lasts = {requeue_delay(10**6) for _ in range(100)}

    assert len(firsts) > 50
    assert all(SHORTEST_DELAY / 2 <= delay <= SHORTEST_DELAY for delay in firsts)
    assert all(LONGEST_DELAY / 2 <= delay <= LONGEST_DELAY for delay in lasts)


@pytest.mark.parametrize(
    ("policy", "change"), [("wait", {}), ("rerun", {"is_newest": True}), ("skip", {"retries": 1})]
)
def test_singleton_longest_wait_limits_every_wait(policy, change):
    patient = replace(MET, waited=4.0, longest_wait=5.0, **change)

    assert isinstance(decide(policy, patient), Requeue)
    assert isinstance(decide(policy, replace(patient, waited=5.0)), Fail)


def test_type_checkers_know_each_policy_and_scope():
    assert set(get_args(PolicyName)) == set(POLICIES)
    assert set(get_args(ScopeName)) == set(SCOPES)
