"""An answer is one line, then indented details, then commands that can be pasted."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from celery_singleton_lock import locks
from celery_singleton_lock.cli import singleton
from celery_singleton_lock.inspection.layout import in_one_line, remedy, with_details
from celery_singleton_lock.locking.stores.base import Place
from support.unit.cli_of_one_app import HERE


def pasted(said):
    """The arguments of ``celery singleton`` in the last line."""
    words = shlex.split(said.splitlines()[-1])
    assert words[:4] == ["celery", "-A", "shop", "singleton"]
    return words[4:]


def test_commands_stay_last_and_only_our_own_line_breaks_survive():
    text = with_details("head\n1", with_details("fact", "why\n2", remedy("To fix it", "fix\n3")))

    text = with_details(text, "", "later")

    assert text.split("\n") == [
        "head\\n1",
        "  fact",
        "    why\\n2",
        "  later",
        "To fix it, run:",
        "  fix\\n3",
    ]
    assert in_one_line(text) == "head\\n1. fact. why\\n2. later. To fix it, run: fix\\n3"


@pytest.mark.parametrize("is_whole_task", [False, True])
@pytest.mark.parametrize("asked", ["waits", "holds", "buy"])
def test_why_ends_with_the_command_that_ends_a_pause(
    singleton_says, app, store, take, asked, is_whole_task
):
    key = take("holds")
    take("waits", place=Place())
    locks(app).pause("buy" if is_whole_task else key, 600)

    said = singleton_says("why", asked)[1]

    assert singleton_says(*pasted(said))[0] == 0
    assert store.status(key).pause is None


@pytest.mark.parametrize("asked", ["waits", "it's mine", "buy"])
def test_why_offers_to_release_a_holder_only_if_it_has_stopped(
    singleton_says, app, store, take, asked
):
    key = take("it's mine")
    take("waits", place=Place())
    assert "release" not in singleton_says("why", asked)[1]  # its worker is only silent
    app.control.say["query_task"] = {HERE: {}}

    said = singleton_says("why", asked)[1]

    assert singleton_says(*pasted(said), "--yes")[0] == 0
    assert store.holder(key).task_id == "waits"


def test_a_problem_of_several_lines_is_one_line_in_json(singleton_says, app):
    app.control.say["active_queues"] = {HERE: [{"name": "other"}]}

    (problem,) = json.loads(singleton_says("doctor", "--json")[1])["concerns"]

    assert re.fullmatch(r"No worker consumes .*\. To start one, run: celery -A shop .*", problem)
    assert singleton_says("doctor")[1].endswith("\n    celery -A shop worker --queues celery\n")


@pytest.mark.parametrize("name", singleton.commands)
def test_every_command_and_option_has_help_that_is_not_cut_off(singleton_says, name):
    command = singleton.commands[name]

    assert command.short_help in " ".join(singleton_says("--help")[1].split())
    assert all(param.help for param in command.params if param.param_type_name == "option")
