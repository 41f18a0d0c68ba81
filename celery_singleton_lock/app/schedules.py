"""How often beat sends each task, as far as ``beat_schedule`` says."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import date, timedelta
from itertools import pairwise, product
from typing import Any, NamedTuple

from celery import schedules

DAY = 86400
#: Dates and weekdays repeat after these 28 years.
CALENDAR = range(date(2000, 1, 1).toordinal(), date(2028, 1, 1).toordinal())


class Interval(NamedTuple):
    """Seconds between two calls of an entry in the schedule. Those of a crontab can vary."""

    entry_name: str
    task_name: str
    shortest: float
    longest: float


def beat_intervals(app: Any, task_name: str | None = None) -> Iterator[Interval]:
    """The intervals of all entries, or of one task's. Solar and custom schedules have none."""
    for name, entry in (app.conf.beat_schedule or {}).items():
        if not isinstance(entry, Mapping) or task_name not in (None, entry.get("task")):
            continue
        if gaps := _gaps(entry.get("schedule")):
            yield Interval(name, str(entry.get("task")), min(gaps), max(gaps))


def _gaps(schedule: Any) -> list[float]:
    if isinstance(schedule, schedules.crontab):
        return _crontab_gaps(schedule)
    if type(schedule) is schedules.schedule:  # a subclass decides for itself when it is due
        schedule = schedule.run_every
    if isinstance(schedule, timedelta):
        return [schedule.total_seconds()]
    return [schedule] if isinstance(schedule, (int, float)) else []


def _crontab_gaps(crontab: Any) -> list[float]:
    """The gaps within a day, and between two days. Daylight saving time is left out."""
    times = sorted(
        3600 * hour + 60 * minute for hour, minute in product(crontab.hour, crontab.minute)
    )
    days = [day for day in CALENDAR if _is_due_on(crontab, date.fromordinal(day))]
    if not (times and days):
        return []
    within_a_day = [later - earlier for earlier, later in pairwise(times)]
    days_apart = {later - earlier for earlier, later in pairwise(days)}
    overnight = [count * DAY + times[0] - times[-1] for count in days_apart]
    return within_a_day + overnight


def _is_due_on(crontab: Any, day: date) -> bool:
    return (
        day.month in crontab.month_of_year
        and day.day in crontab.day_of_month
        and day.isoweekday() % 7 in crontab.day_of_week
    )
