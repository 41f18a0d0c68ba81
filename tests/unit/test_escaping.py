"""What users have sent stays text."""

from __future__ import annotations

import logging
import pickle

import pytest

from celery_singleton_lock.errors import Holder
from celery_singleton_lock.text.escaping import escape
from celery_singleton_lock.text.loggers import get_logger

#: What somebody may have put into a task id, and how it is shown.
TEXTS = {
    "order 7 für Zoë 漢字": "order 7 für Zoë 漢字",
    "7\nshop.pay:0d5f  held": "7\\nshop.pay:0d5f  held",
    "\x1b]0;another title\x07": "\\x1b]0;another title\\x07",
    "\u202etxt.exe": "\\u202etxt.exe",
    "zero\u200bwidth": "zero\\u200bwidth",
    "half a pair \ud83d": "half a pair \\ud83d",
    "\U000e0041": "\\U000e0041",
}


@pytest.mark.parametrize(("text", "shown"), TEXTS.items())
def test_control_characters_in_text_are_escaped(text, shown):
    assert escape(text) == shown
    assert shown in str(Holder(text, "celery@here", 7, 0.0, 1))
    assert shown in str(Holder("", text, 7, 0.0, 0, state="paused"))


@pytest.mark.parametrize(("text", "shown"), TEXTS.items())
def test_control_characters_in_log_arguments_are_escaped(caplog, text, shown):
    with caplog.at_level(logging.INFO):
        get_logger("celery_singleton_lock.here").info("Task %s: %s, %.1f s", text, OSError(text), 7)

    assert caplog.messages == [f"Task {shown}: {shown}, 7.0 s"]


def test_only_a_level_silences_our_loggers(caplog):
    logger = get_logger("celery_singleton_lock.here")

    logger.disabled = True  # as dictConfig() does to all that exist
    logger.warning("heard")
    with caplog.at_level(logging.ERROR, "celery_singleton_lock"):
        logger.warning("unheard")

    assert caplog.messages == ["heard"]
    assert pickle.loads(pickle.dumps(logger)) is logger


def test_our_loggers_keep_the_logger_class_of_the_process(monkeypatch):
    theirs = type("Theirs", (logging.Logger,), {})
    monkeypatch.setattr(logging.Logger.manager, "loggerClass", theirs)

    assert isinstance(get_logger("celery_singleton_lock.of_their_class"), theirs)
