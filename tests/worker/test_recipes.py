"""The recipes of the how-to pages keep their promises, also in bursts from several callers.

Each test saves the files of a page, and calls them from a new process. The calls and what is
asserted of them are in ``recipe_bursts.py`` and ``recipe_visits.py``.
"""

from __future__ import annotations

import pytest

from redis_server import RedisServer
from support.pages import ROOT, Block, blocks
from support.worker.reader import Reader

of_a_release = pytest.mark.nightly(part="releases")

WORKERS = ("one@shop", "two@shop")
HOW_TO = ROOT / "docs" / "how-to"
#: Options have taken the place of two recipes, but people have pasted them. These never change.
FIRST_RECIPES = ROOT / "tests" / "releases" / "fd2ca13" / "pages"
LAST_RECIPES = ROOT / "tests" / "support" / "releases" / "recipes"
PROGRAMS = "support.programs"
#: With this in its app, a worker wraps all tasks.
A_WORKFLOW_TASK = """
@app.task(base=SingletonTask, lock_scope="workflow")
def nightly(): ...
"""


class Caller(Reader):
    _scripts = 0  # each script gets a file of its own

    def saves(self, page, *only, folder=HOW_TO):
        files = (block for block in blocks(folder / page) if block.name)
        self.reads(file for file in files if not only or file.name in only)

    def adds_a_workflow_task(self):
        self.does(Block("python", A_WORKFLOW_TASK, 0, "shop.py", True))

    def starts_workers(self, pool="prefork"):
        for name in WORKERS:
            command = (
                f"celery -A {PROGRAMS}.recipe_bursts worker --concurrency 2 -P {pool} -n {name}"
            )
            self.does(Block("sh", command, 0, None, False))
        self.runs(f"await_workers{WORKERS}")

    def runs(self, *calls, of="recipe_bursts"):
        """As a program of its own, and not in Django's shell, where a page's examples run."""
        self._scripts += 1
        module = f"calls_{self._scripts}"
        text = "\n".join([f"from {PROGRAMS}.{of} import *", *calls])
        self._save(Block("python", text, 0, f"{module}.py", False))
        self._start("import", module)


@pytest.fixture
def caller(tmp_path):
    with RedisServer() as server, Caller(tmp_path, server) as caller:
        yield caller


@of_a_release
@pytest.mark.by_version
@pytest.mark.parametrize("has_workflows", [False, True])
def test_the_newest_call_stops_all_others_and_runs_to_its_end(caller, has_workflows):
    caller.saves("replace-the-running-run.md", folder=LAST_RECIPES)
    if has_workflows:
        caller.adds_a_workflow_task()
    caller.runs("replace_before_any_worker_starts()")
    caller.starts_workers()
    caller.runs(
        "only_the_newest_early_call_starts()",
        "replace_in_a_burst(1, callers=1)",
        "replace_in_a_burst(2, callers=4)",
    )


@of_a_release
@pytest.mark.by_version
@pytest.mark.parametrize("has_workflows", [False, True])
@pytest.mark.parametrize("limit", [1, 2])
def test_a_chain_has_its_lock_to_its_end_whichever_step_fails_or_retries(
    caller, tmp_path, limit, has_workflows
):
    caller.saves("lock-a-workflow.md", folder=LAST_RECIPES)
    if has_workflows:
        caller.adds_a_workflow_task()
    shop = tmp_path / "shop.py"
    shop.write_text(shop.read_text("utf-8").replace("bind=True", f"bind=True, lock_limit={limit}"))
    caller.starts_workers()
    caller.runs("chains_in_a_burst(7)", "groups_and_chords_are_refused()")


@of_a_release
@pytest.mark.parametrize("has_workflows", [False, True])
@pytest.mark.parametrize("page", ["lock-a-workflow.md", "replace-the-running-run.md"])
def test_the_first_version_of_each_recipe_still_works_as_documented(caller, page, has_workflows):
    for block in blocks(FIRST_RECIPES / page):
        caller.does(block)
        if has_workflows and block.name == "shop.py":
            caller.adds_a_workflow_task()


@pytest.mark.parametrize(
    "pool", ["prefork", pytest.param("threads", marks=pytest.mark.nightly(part="slow"))]
)
def test_an_interrupted_body_ends_the_children_of_its_subprocess(caller, pool):
    caller.saves("cancel-the-running-task.md")
    caller.starts_workers(pool)
    caller.runs("interrupt_a_shell_script()")


def test_runs_that_need_two_locks_neither_overlap_nor_deadlock(caller):
    caller.saves("manual-locks.md")
    caller.starts_workers()
    caller.runs("opposite_moves_in_a_burst()")


def test_exactly_five_runs_of_each_burst_wait_and_the_others_fail(caller):
    example = (ROOT / "examples" / "bounded_line.py").read_text("utf-8")
    caller.does(Block("python", example, 0, "shop.py", False))
    caller.starts_workers()
    caller.runs(*["too_many_in_a_burst()"] * 3)


@of_a_release
@pytest.mark.parametrize("web", ["django", "flask", "fastapi"])
def test_only_staff_see_the_locks_and_nobody_can_change_them(caller, web):
    if web == "django":
        caller.does(Block("sh", "django-admin startproject project .", 0, None, False))
    caller.saves("admin-page.md", "on_call.py", f"{web}_locks.py", folder=LAST_RECIPES)
    caller.runs(f"look_at_the_locks(with_{web}())", of="recipe_visits")
