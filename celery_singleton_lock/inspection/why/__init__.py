"""Finds out where a run is, and what it waits for: the answer of ``celery singleton why``.

``questions`` decides whether the user asks about a run, a task or a call. ``search`` looks for the
run that ``wanted`` describes, and ``in_line`` finds its position if it waits. ``answers`` and
``obstacles`` put what they found into sentences.
"""
