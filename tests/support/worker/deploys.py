"""A rolling deploy: workers of one release after the other go, and those of another one come."""

from __future__ import annotations

import json
import re
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import combinations, cycle, pairwise
from typing import Any

import psutil
import redis
from celery import Celery, states
from celery.bin.base import CLIContext
from click.testing import CliRunner
from pytest_celery import CeleryTestWorker

from backlog_accidents import requeue
from callers import Caller, Published
from celery_singleton_lock.cli import singleton
from crowds import RabbitmqQueue
from deploy_tasks import LIMIT, PACKAGE, RECEIVES_NO_MORE, packages_of, way_to
from history import History, Run
from random_kills import Broker, Killer, Load, children_of, suspended
from released import Release
from waiting import DEADLINE, LOCK_TTL, wait_until
from worker_app import open_gate

#: Locks that the load wants, and its runs that are published and not done.
KEYS, BACKLOG = 2, 8
#: So often a lock of the load has to pass from each release to the other one.
PASSES = 5
#: Calls in a debounced burst, and their countdown in seconds.
BURST, COUNTDOWN = 6, 1.0

#: Seconds after which the locks of a killed worker are free.
SHORT_TTL = 8.0
#: Seconds that anything may take. Several workers start one after the other: where ten other things
#: are done, each may need a minute.
LONGEST = 5 * DEADLINE

#: Who has a lock of a scene → in which ways others want it.
MEETINGS = {
    "join": ("join", "skip", "fail", "wait", "rerun"),
    "one_queued": ("one_queued",),
    "one_in_total": ("one_in_total",),
    "retry": ("retry",),
}
#: What a worker logs of a run that finds a held lock. Earlier releases log "waits" and "goes back".
_MET = re.compile(r"\[([-0-9a-f]+)\] (?:is waiting|was requeued|waits|goes back|skipped|failed)")
#: What it logs of a debounced call that gives way, with the task id of the newer call.
_LEFT_TO = re.compile(r"is left to the newer task ([-0-9a-f]+)")


class OnRedis(Broker):
    """A queue whose workers keep apart what they have not acknowledged.

    So it is clear what comes again when one of them dies, and that can be at once; while no message
    comes again of a run that only takes long.
    """

    def __init__(self, queue: str, app: Celery, client: redis.Redis) -> None:
        self._app, self._keys = app, list[str]()
        super().__init__(queue, app.connection_for_write(), client, self._keys)

    def restore_overdue(self) -> None:
        """Nothing is, within an hour."""

    def options(self, worker: str) -> dict[str, Any]:
        """The transport options of a worker."""
        self._keys.append(f"{worker}-unacked")
        names = {f"{name}_key": f"{worker}-{name}" for name in ("unacked_index", "unacked_mutex")}
        return {"unacked_key": self._keys[-1], **names}

    def deliver_again(self, worker: str) -> None:
        """Put back what a killed worker had."""
        options = {**self.options(worker), "visibility_timeout": 0}
        with self._app.connection_for_write(transport_options=options) as connection:
            connection.default_channel.qos.restore_visible(num=None, interval=1)


class OnRabbitmq(RabbitmqQueue):
    """The same; it sees by itself who dies."""

    def options(self, worker: str) -> dict[str, Any]:
        """None are needed."""
        return {}

    def deliver_again(self, worker: str) -> None:
        """It does."""


class Scene:
    """Runs that have their locks until a gate is opened, and calls that meet them.

    Attributes:
        labels: Way → whose lock it wants.
        calls: Way → what callers got for it, in order.
        has_died: Whether the worker was killed that had its locks.
    """

    has_died = False

    def __init__(self, new_label: Callable[[], str]) -> None:
        self.labels: dict[str, str] = {}
        for ways in MEETINGS.values():
            self.labels |= dict.fromkeys(ways, new_label())
        self.calls: dict[str, list[Published]] = {way: [] for way in self.labels}

    def publish(self, caller: Caller, *ways: str) -> list[str]:
        """Make one more call in each way; returns the task ids of those that were published."""
        published = []
        for way in ways:
            number = len(self.calls[way]) if way == "rerun" else 0  # each is another update
            call = caller.publish(f"deploy_tasks.{way}", self.labels[way], number)
            self.calls[way].append(call)
            if not call.is_duplicate:
                published.append(call.task_id)
        return published


class Deploy:
    """Workers that are replaced one after the other, and what they have to do meanwhile.

    Args:
        earlier: The release that is deployed beside the current tree.
        app: Knows the results.
        start: Starts a worker with a copy of the package and a ttl; does not wait for it.
        broker: Their queue.
        callers: One of each release.
        history: What the bodies did.
        new_label: Makes names of locks.

    Attributes:
        killer: What was killed.
        scenes: All of them; the first one and each second one after it died with a worker.
        calls: Way → the task ids of all other calls. Each of them has to run.
        labels: Of all locks.
        load_labels: Those that the load wants.
        shared_labels: Those with a ``lock_limit``, which the load wants too.
        bursts: Label → the task ids of its debounced calls, in order.
        versions: Each copy of the package → the version that ``doctor`` shows for its worker.
    """

    def __init__(
        self,
        earlier: Release,
        app: Celery,
        start: Callable[[str, float], CeleryTestWorker],
        broker: OnRedis | OnRabbitmq,
        callers: Sequence[Caller],
        history: History,
        new_label: Callable[[], str],
    ) -> None:
        self._app, self._start, self._history, self._new_label = app, start, history, new_label
        self._callers, self._next_caller = callers, cycle(callers)
        #: Those that take messages, and those that were told to stop.
        self._workers: list[CeleryTestWorker] = []
        self._stopped: list[CeleryTestWorker] = []
        self._broker = broker
        self.killer = Killer(self._workers, broker, self)  # type: ignore[arg-type]
        self.scenes: list[Scene] = []
        self.calls: defaultdict[str, list[str]] = defaultdict(list)
        self.labels: list[str] = []
        self.load_labels: list[str] = []
        self.shared_labels: list[str] = []
        self.bursts: dict[str, list[str]] = {}
        self.versions: dict[str, str] = {}
        self._earlier = earlier
        #: Worker → the copy of the package that it is to have.
        self._packages: dict[str, str] = {}
        self._unfinished: set[str] = set()
        self._loads: list[Load] = []
        self._load_labels: list[str] = []
        self._began = time.monotonic()

    # --- what a Killer asks of its load ---

    def undone(self) -> set[str]:
        """The task ids that have no outcome yet."""
        asked, backend = list(self._unfinished), self._app.backend
        stored = backend.mget([backend.get_key_for_task(each) for each in asked]) if asked else []
        for task_id, packed in zip(asked, stored, strict=True):
            if packed and backend.decode_result(packed)["status"] in states.READY_STATES:
                self._unfinished.discard(task_id)
        return set(self._unfinished)

    def runs(self) -> list[Run]:
        """What the bodies wrote down."""
        return self._history.runs(*self.labels)

    # --- the fleet ---

    def start(self, package: str, lock_ttl: float = SHORT_TTL) -> CeleryTestWorker:
        """One more worker, with that copy of the package."""
        worker = self._start(package, lock_ttl)
        self.wait(lambda: "ready." in worker.logs(), f"{worker.hostname()} is there")
        worker.ready()
        assert f"The package is {package}\n" in worker.logs()
        self._workers.append(worker)
        self._packages[worker.hostname()] = package
        return worker

    def stop(self, worker: CeleryTestWorker) -> None:
        """Have it finish what runs, and take nothing more."""
        self._workers.remove(worker)
        self._stopped.append(worker)
        worker.container.kill("SIGTERM")
        self.wait(lambda: RECEIVES_NO_MORE in worker.logs(), f"{worker.hostname()} stops")
        main = psutil.Process(worker.container.process.pid)
        # The next message may still go there, and stay there until it ends.
        self.wait(lambda: not self._broker.asks_for_more(main), "it takes nothing more")

    def kill(self, worker: CeleryTestWorker) -> None:
        """End it with all that it does and holds back."""
        others = [psutil.Process(each.container.process.pid) for each in self._workers]
        del others[self._workers.index(worker)]

        def kill() -> bool:
            with suspended(others):  # what they end meanwhile would look like a lost message
                return self.killer.kill_worker(worker)

        self.wait(kill, f"{worker.hostname()} is killed")
        self._workers.remove(worker)
        self._broker.deliver_again(worker.container.name)

    def kill_children(self, *workers: CeleryTestWorker) -> None:
        """Kill children in their bodies until each of these workers has lost one."""
        missing = list(workers)
        while missing:
            label = self._label()
            self._publish("wait", label, 0)
            self.wait(lambda: self._history.runs(label), "a run has its lock")  # noqa: B023
            pid = self._history.runs(label)[0].pid
            missing = [each for each in missing if pid not in children_of(each)]
            self.killer.kill_child(pid)
            open_gate(label)  # for when it comes again
        self._tell("each worker has lost a child")

    # --- what it has to do ---

    def wait(self, condition: Callable[[], Any], what: str) -> None:
        """Wait for something while the load goes on."""

        def look() -> Any:
            self.killer.supervise()
            for load, backlog in zip(self._loads, (BACKLOG, LIMIT + 2), strict=False):
                load.top_up(backlog, 0.0)
            time.sleep(0.05)
            return condition()

        wait_until(look, what, LONGEST)
        self._tell(what)

    def _tell(self, what: str) -> None:
        print(f"{time.monotonic() - self._began:6.1f} s: {what}", flush=True)

    def _label(self) -> str:
        self.labels.append(self._new_label())
        return self.labels[-1]

    def load(self) -> None:
        """From now on, other locks are wanted: those of a killed worker are not free yet."""

        def publish(label: str, _: float) -> str:
            return self._publish("turn", label, 0)

        def share(label: str, seconds: float) -> str:
            return self._publish("share", label, 0, seconds)

        self._load_labels = [self._label() for _ in range(KEYS)]
        self.load_labels += self._load_labels
        self._loads = [Load(len(self.labels), self._load_labels, publish, self._history)]
        if self._earlier.has_limits:
            self.shared_labels.append(label := self._label())
            self._loads.append(Load(len(self.labels), [label], share, self._history))

    def _publish(self, way: str, *args: Any) -> str:
        """Make a call that will run, and return its task id."""
        task_id = next(self._next_caller).publish(f"deploy_tasks.{way}", *args).task_id
        self.calls[way].append(task_id)
        self._unfinished.add(task_id)
        return task_id

    def open_scene(self) -> Scene:
        """Each of its locks is held until its gate is open."""
        scene = Scene(self._label)
        self.scenes.append(scene)
        self._unfinished.update(scene.publish(next(self._next_caller), *MEETINGS))
        labels = {scene.labels[way] for way in MEETINGS}
        self.wait(
            lambda: labels == {run.label for run in self._history.runs(*labels)},
            "all locks of a scene are held",
        )
        return scene

    def meet(self, scene: Scene, worker: CeleryTestWorker) -> None:
        """Callers of both releases make all calls, which meet the held locks in that worker."""
        published = []
        for caller in self._callers:
            published += scene.publish(caller, *scene.calls)
        self._unfinished.update(published)
        self.wait(lambda: self._have_met(published, worker), "all calls have met the held locks")

    def _have_met(self, task_ids: Sequence[str], worker: CeleryTestWorker) -> bool:
        return set(task_ids) <= set(_MET.findall(worker.logs()))

    def promise(self, worker: CeleryTestWorker) -> tuple[str, str]:
        """Kill a run whose policy is "skip"; when it comes again, somebody else has its lock.

        Returns:
            The label, and the task id. The run does not ask for its lock yet.
        """
        label = self._label()
        killed = self._publish("promised", label, 0)
        self.wait(lambda: self._history.runs(label), "a run has its lock")
        other = self._publish("wait", label, 0)
        self.wait(lambda: self._have_met([other], worker), "another one waits for it")
        self.killer.kill_child(self._history.runs(label)[0].pid)
        self.wait(lambda: killed in self._history.effects(way_to(label)), "it comes again")
        self.wait(lambda: len(self._history.runs(label)) == 2, "the other one has the lock")
        return label, killed

    def passes(self, labels: Sequence[str]) -> list[tuple[str, str, float]]:
        """Of each lock that went from one run to the next: their packages, and the time between."""
        found = []
        for label in labels:
            runs = self._history.runs(label)
            packages = packages_of(label)  # read afterwards: each is noted before its run
            for one, other in pairwise(runs):
                found.append((packages[one.pid], packages[other.pid], other.start - one.end))
        return found

    def _has_crossed(self) -> bool:
        counts = Counter((one, other) for one, other, _ in self.passes(self._load_labels))
        return sum(counts[pair] >= PASSES for pair in counts if pair[0] != pair[1]) == 2

    # --- while both releases have a worker ---

    def _share_seats(self) -> None:
        """Wait until runs of both releases have had seats of one lock at the same time."""

        def is_shared() -> bool:
            runs = [run for run in self._history.runs(self.shared_labels[-1]) if run.is_over]
            packages = packages_of(self.shared_labels[-1])
            return any(
                other.start < one.end and packages[one.pid] != packages[other.pid]
                for one, other in combinations(runs, 2)
            )

        self.wait(is_shared, "both releases have had seats of one lock")

    def _debounce(self, *workers: CeleryTestWorker) -> None:
        """Publish bursts until each worker has skipped a call for a newer one that the other had.

        The broker chooses who gets a call, so that takes some bursts.
        """
        missing, labels = {each.hostname() for each in workers}, list[str]()

        def has_crossed() -> bool:
            if not labels or self.bursts[labels[-1]][-1] not in self.undone():
                labels.append(self._burst())
            for worker in workers:
                logs = worker.logs()
                if any(f"[{newer}] received" not in logs for newer in _LEFT_TO.findall(logs)):
                    missing.discard(worker.hostname())
            return not missing

        self.wait(has_crossed, "calls have given way to those that the other release had")

    def _burst(self) -> str:
        label = self._label()
        self.bursts[label] = [
            caller.publish("deploy_tasks.debounce", label, number, countdown=COUNTDOWN).task_id
            for number, caller in zip(range(BURST), self._next_caller, strict=False)
        ]
        self._unfinished.update(self.bursts[label])
        return label

    def _pause(self, pausing: Caller, resuming: Caller, *workers: CeleryTestWorker) -> None:
        """One release pauses, the workers of both obey, and the other release resumes."""
        label, published = self._label(), list[str]()
        paused = None if self._earlier.has_task_pauses else label
        pausing.pause(paused, LONGEST)

        def both_have_calls() -> bool:
            assert not self._history.runs(label), "a run has started during its pause"
            met = [{*published} & {*_MET.findall(each.logs())} for each in workers]
            if all(met):
                return True
            if set().union(*met) == {*published}:
                published.append(self._publish("paused", label, 0))
            return False

        self.wait(both_have_calls, "calls wait for the pause on both workers")
        assert resuming.resume(paused)
        self.wait(lambda: not {*published} & self.undone(), "they have run after the pause")

    def _ask_doctor(self, *workers: CeleryTestWorker) -> None:
        """Note which version ``doctor`` shows for each of these workers."""
        packages = {each.hostname(): self._packages[each.hostname()] for each in workers}
        expected = len(workers) if self._earlier.reports_setup else 1

        def have_answered() -> bool:
            context = CLIContext(self._app, no_color=True, workdir=None, quiet=False)
            said = CliRunner().invoke(singleton, ["doctor", "--json"], obj=context).stdout
            setups = json.loads(said)["setups"]
            self.versions = {
                package: setups[name]["versions"]["celery-singleton-lock"]
                for name, package in packages.items()
                if name in setups
            }
            return len(self.versions) == expected

        if not self.versions:
            self.wait(have_answered, "the workers have answered doctor")

    # --- one step ---

    def roll(self, package: str, doomed: Scene) -> Scene:
        """Go from one release to another one.

        Of two workers, the first is killed while runs of ``doomed`` have their locks there, and the
        second stops in good order. One of the other release is left.

        Args:
            package: That release's copy of the package.
            doomed: The last scene.

        Returns:
            One that is to die in the next step.
        """
        (first,) = self._workers
        second = self.start(self._packages[first.hostname()], LOCK_TTL)
        self.load()
        self.wait(lambda: self._history.effects(*self._load_labels), "there is work")
        self.kill(first)
        doomed.has_died = True
        self.load()
        open_gate(*doomed.labels.values())
        for caller in self._callers:
            self._unfinished.update(doomed.publish(caller, *doomed.calls))

        # All that comes now meets the second one
        scene = self.open_scene()
        self.meet(scene, second)
        label, killed = self.promise(second)

        # Both releases work side by side
        third = self.start(package)
        self.wait(self._has_crossed, "locks have passed between the releases")
        if self._earlier.has_limits:
            self._share_seats()
        if self._earlier.has_debouncing:
            self._debounce(second, third)
        self._pause(*sorted(self._callers, key=lambda each: each.package != package), second, third)
        self._ask_doctor(second, third)
        self.kill_children(second, third)

        # The second one stops while its runs have their locks: all that comes now meets the third
        self.stop(second)
        self.meet(scene, third)
        open_gate(way_to(label))
        self.wait(
            lambda: self._have_met([killed], third),
            "the killed run has met the lock",
        )
        doomed = self.open_scene()
        open_gate(label, *scene.labels.values())
        self.wait(lambda: second.container.status == "exited", f"{second.hostname()} has ended")
        if package != PACKAGE:
            # The manual's step for a rollback. A busy worker may have moved calls to a backlog,
            # from which the earlier releases do not fetch.
            options = self._broker.options(second.container.name)
            requeue(self._app, self._app.conf.task_default_queue, **options)
        ours = {call.task_id for calls in scene.calls.values() for call in calls}
        self.wait(lambda: not ours & self.undone(), "all calls have their answers")
        return doomed

    def finish(self) -> None:
        """All is done, nothing stays reserved, and those that were told to stop have ended well."""
        self._loads = []
        open_gate(*self.labels)
        self.wait(self.killer.is_idle, "all is done")
        for scene in self.scenes:
            published = scene.publish(next(self._next_caller), "one_queued", "one_in_total")
            assert len(published) == 2, "a call has become a duplicate of one that has ended"
            self._unfinished.update(published)
        self.wait(self.killer.is_idle, "all can be called again")
        for worker in self._stopped:
            assert worker.container.wait_for_exit() == 0
        for worker in (*self._workers, *self._stopped):
            assert not re.search("Ignored the (message )?header", worker.logs())
