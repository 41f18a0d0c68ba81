"""Workers and callers of two releases share locks, queues and results during a deploy.

The short form runs with all tests, the long one by ``tox run -e long``.
"""

from __future__ import annotations

from itertools import count, groupby, pairwise
from statistics import median
from uuid import uuid4

import celery
import pytest

import deploy_tasks
import rate_tasks
from callers import Caller, Outcome
from celery_singleton_lock import __version__
from deploys import MEETINGS, Deploy, OnRabbitmq, OnRedis
from paced_runs import Team, assert_rate, finish, started
from rabbitmq_server import PROGRAM_VARIABLE
from released import RELEASES
from servers import rabbitmq_or_skip
from timeline import most_at_once, overlaps
from worker_app import open_gate

pytestmark = pytest.mark.skipif(
    celery.VERSION < (5, 7), reason="Celery may hang in a warm shutdown before 5.7"
)

#: Of a worker: runs that have their locks have four, one that comes again and its holder two, and
#: the load the rest.
SLOTS = 8 + deploy_tasks.LIMIT


@pytest.fixture
def release(earlier, unpacked):
    return unpacked[earlier]


@pytest.fixture
def queue():
    return f"deploy-{uuid4().hex[:12]}"


@pytest.fixture
def on_redis(queue, new_app, broker_server):
    settings = {"broker_url": broker_server.url(), "task_default_queue": queue}
    app = new_app(**settings)
    with broker_server.client() as client:
        yield settings, OnRedis(queue, app, client)


@pytest.fixture
def on_rabbitmq(queue, old_rabbitmq):
    settings = {"broker_url": old_rabbitmq.url, "task_default_queue": queue}
    return settings, OnRabbitmq(old_rabbitmq, queue)


@pytest.fixture
def old_rabbitmq(rabbitmq, earlier, monkeypatch):
    """One before version 4, if waiting runs keep the release's workers from all others there."""
    if earlier.waits_on_rabbitmq_4 or rabbitmq.version < (4,):
        yield rabbitmq
        return
    monkeypatch.delenv(PROGRAM_VARIABLE, raising=False)
    with rabbitmq_or_skip() as server:
        if server.version >= (4,):
            pytest.skip("the older release cannot wait on RabbitMQ 4, and there is no other one")
        yield server


@pytest.fixture
def place(request):
    """The settings that all share, and the queue."""
    settings, broker = request.getfixturevalue(request.param)
    more = {"include": ["deploy_tasks"], "worker_prefetch_multiplier": 1, "result_expires": 3600}
    return {**settings, **more}, broker


@pytest.fixture
def packages(release):
    """Each copy of the package → the folder that its workers need on their path."""
    return {
        str(release / "celery_singleton_lock" / "__init__.py"): release,
        deploy_tasks.PACKAGE: None,
    }


@pytest.fixture
def callers(packages, settings, place):
    """One of each release."""
    told = {**settings, **place[0]}
    old, new = (Caller(folder, told) for folder in packages.values())
    with old, new:
        assert [old.package, new.package] == list(packages)
        yield old, new


@pytest.fixture
def deploy(earlier, packages, callers, place, new_app, launch_worker, history, new_label):
    settings, broker = place
    numbers = count(1)

    def start(package, lock_ttl):
        folder = packages[package]
        name = f"{'old' if folder else 'new'}-{next(numbers)}"
        own = {
            "broker_transport_options": broker.options(name),
            "singleton_lock_ttl": lock_ttl,
        }
        return launch_worker(name=name, concurrency=SLOTS, release=folder, **settings, **own)

    return Deploy(earlier, new_app(**settings), start, broker, callers, history, new_label)


@pytest.mark.long
@pytest.mark.parametrize(
    ("earlier", "place"),
    [
        pytest.param(
            each,
            place,
            id=f"{each.commit}-{place}",
            marks=() if (each, place) == (RELEASES[-1], "on_redis") else pytest.mark.matrix,
        )
        for each in RELEASES
        for place in ("on_redis", "on_rabbitmq")
    ],
    indirect=["place"],
)
def test_a_deploy_and_its_rollback_lose_no_run_and_have_no_two_at_once(
    given, earlier, packages, callers, deploy
):
    old, new = packages
    deploy.start(old)
    doomed = deploy.open_scene()
    for _ in range(given.deploys):
        for package in (new, old):
            doomed = deploy.roll(package, doomed)
    deploy.finish()

    runs = deploy.killer.runs()
    by_label = {label: [run for run in runs if run.label == label] for label in deploy.labels}
    killed = {pid for kill in deploy.killer.kills for pid in kill.pids}
    for label, ours in by_label.items():
        check_lock(ours, killed, deploy_tasks.LIMIT if label in deploy.shared_labels else 1)
    for label, task_ids in deploy.bursts.items():
        have_run = [task_ids.index(run.task_id) for run in by_label[label]]
        assert have_run == sorted(have_run)
        assert read(callers, "debounce", task_ids)[-1] == Outcome("", task_ids[-1])
    assert deploy.versions.pop(new) == __version__ != earlier.version
    assert deploy.versions == ({old: earlier.version} if earlier.reports_setup else {})
    for scene in deploy.scenes:
        check_scene(scene, by_label, callers)
    for way, task_ids in deploy.calls.items():
        assert read(callers, way, task_ids) == [Outcome("", each) for each in task_ids]
    print_passes(deploy)


@pytest.mark.parametrize(
    ("earlier", "limit"),
    [
        pytest.param(
            each,
            limit,
            id=f"{each.commit}-{limit}",
            marks=() if (each, limit) == (RELEASES[-1], "three") else pytest.mark.matrix,
        )
        for each in RELEASES
        for limit in rate_tasks.FIVE_A_SECOND
    ],
)
def test_our_workers_keep_to_a_rate_beside_a_release_that_ignores_it(
    app, launch_worker, release, label, limit
):
    old, new = (Team(app, launch_worker, app_module=rate_tasks.__name__) for _ in range(2))
    assert f"The package is {release}" in old.start(release=release)[0].logs()
    new.start()
    task, theirs = rate_tasks.FIVE_A_SECOND[limit], []
    open_gate(label)
    ours = new.send(task, label, count=6)
    for _ in range(9):
        theirs += old.send(task, label)
        ours += new.send(task, label)

    finish(label, ours + theirs)

    runs = started(label)
    assert sorted(run.task_id for run in runs) == sorted(each.id for each in ours + theirs)
    assert_rate([run for run in runs if run.task_id in {each.id for each in ours}], 5, 1.0)
    assert most_at_once(runs) <= task.lock_limit


def check_lock(runs, killed, limit):
    """Within the limit, and a run begins again only if it was killed, or for its retry."""
    assert overlaps(runs) == 0 if limit == 1 else most_at_once(runs) <= limit
    assert all(run.is_over for run in runs)
    tokens = [run.fencing_token for run in runs]
    assert (tokens if limit == 1 else sorted(tokens)) == sorted(set(tokens))
    for _, attempts in groupby(sorted(runs, key=lambda run: run.task_id), lambda run: run.task_id):
        for one, other in pairwise(attempts):
            assert other.retries == one.retries + 1 or one.pid in killed


def read(callers, way, task_ids):
    """What both callers get, which is the same."""
    old, new = (each.read(f"deploy_tasks.{way}", *task_ids) for each in callers)
    assert old == new
    return old


def check_scene(scene, by_label, callers):
    """Each way has kept its promise."""
    ids = {way: [call.task_id for call in calls] for way, calls in scene.calls.items()}
    outcomes = {way: read(callers, way, task_ids) for way, task_ids in ids.items()}
    have_run = [run.task_id for run in by_label[scene.labels["join"]]]
    known = {each for way in MEETINGS["join"] for each in ids[way]}

    for way in ("wait", "retry", "one_queued", "one_in_total"):
        assert outcomes[way] == [Outcome("", each) for each in ids[way]]
    for way, error in (("skip", "DuplicateTaskError"), ("fail", "LockHeldError")):
        for task_id, outcome in zip(ids[way], outcomes[way], strict=True):
            is_run = task_id in have_run
            assert outcome.error == ("" if is_run else error)
            assert outcome.value in ([task_id] if is_run else known)
    assert {outcome.value for outcome in outcomes["join"]} <= {*have_run} & {*ids["join"]}
    updates = [ids["rerun"].index(each) for each in have_run if each in ids["rerun"]]
    assert updates == sorted(updates)
    assert outcomes["rerun"][-1:] == [Outcome("", each) for each in ids["rerun"][-1:]]

    if scene.has_died:
        return
    holder = ids["join"][0]
    assert have_run.count(holder) == 1
    assert {outcome.value for outcome in outcomes["join"]} == {holder}
    assert not {*have_run} & {*ids["skip"], *ids["fail"], *ids["join"][1:]}
    published = {"one_in_total": 1, "one_queued": 2}
    for way, most in published.items():
        met = [call.is_duplicate for call in scene.calls[way][:-1]]  # the last one came afterwards
        assert met == [False] * most + [True] * (len(met) - most) or len(met) == 1
    attempts = [run.task_id for run in by_label[scene.labels["retry"]]]
    assert [each for each, _ in groupby(attempts)] == list(dict.fromkeys(attempts))


def print_passes(deploy):
    """How long locks were free between two runs."""
    passes = deploy.passes(deploy.load_labels)
    for is_crossing, where in ((False, "within a release"), (True, "between the releases")):
        seconds = [free for one, other, free in passes if (one != other) is is_crossing]
        print(f"{len(seconds):5d} passes {where}: {1000 * median(seconds):.1f} ms (median)")
