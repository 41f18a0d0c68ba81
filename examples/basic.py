"""Run only one instance of a task at a time.

python basic.py                            keeps the locks in memory, so it needs no server
python basic.py redis://localhost:6379/0   keeps the locks in that Redis
"""

import sys
import threading
import time

from celery import Celery
from celery.contrib.testing.worker import start_worker

from celery_singleton_lock import DuplicateTaskError, SingletonError, SingletonTask

app = Celery("basic", broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.01}
app.conf.singleton_store_url = sys.argv[1] if len(sys.argv) > 1 else "memory://"
finish = threading.Event()


@app.task(base=SingletonTask)  # the only line that your own task needs
def report(month: str) -> str:
    """Build a report. The one for May keeps running until main() lets it finish."""
    if month == "May":
        finish.wait(timeout=60)
    return "done"


def main() -> None:
    """Call the task four times."""
    first = report.delay("May")
    while not report.holder("May"):  # wait until the worker has acquired the lock
        time.sleep(0.01)
    print("Call 1, May:  running")

    try:
        report.delay("May").get()
    except DuplicateTaskError:
        print("Call 2, May:  skipped, because call 1 holds the lock")

    print(f"Call 3, June: {report.delay('June').get()}, because other arguments have another lock")

    finish.set()
    print(f"Call 1, May:  {first.get()}")
    while report.holder("May"):  # the worker releases the lock just after it stores the result
        time.sleep(0.01)
    print(f"Call 4, May:  {report.delay('May').get()}, because the lock was free again")


if __name__ == "__main__":
    try:
        report.holder("May")  # fail now if Redis is down, because the worker would wait for it
    except SingletonError as error:
        sys.exit(f"{error}\nPass the URL of a running Redis, or none to keep the locks in memory.")
    # Here the worker is a thread. In your project, start it with `celery -A proj worker`.
    with start_worker(app, pool="threads", concurrency=2, perform_ping_check=False):
        main()
