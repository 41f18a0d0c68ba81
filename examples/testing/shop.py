"""The tasks that the tests in this folder try. All but the first three are from the guides."""

import math
import time
from urllib.error import HTTPError
from urllib.request import urlopen

from celery import Celery, chord

from celery_singleton_lock import SingletonTask

app = Celery("shop", broker="redis://localhost:6379/0", backend="redis://localhost:6379/1")


@app.task(base=SingletonTask, bind=True)
def place_order(self, order_id):
    pack()
    self.lease.check()
    return "placed"


@app.task(base=SingletonTask, lock_args="sku", on_conflict="wait")
def count_stock(sku): ...


@app.task(base=SingletonTask, lock_min_hold_from_start=3600)
def send_digest(): ...


def pack(): ...


@app.task(
    base=SingletonTask,
    lock_args="event",
    lock_idempotency_key=("buyer", "order_id"),
    acks_late=True,
    reject_on_worker_lost=True,
)
def buy_ticket(event, buyer, order_id, details=None):
    return issue_ticket(event, buyer, order_id, details)


def issue_ticket(event, buyer, order_id, details):  # your work: check the stock, and save the order
    return f"ticket {time.time_ns()} for {buyer}"


PREMIUM_TENANTS = {"acme"}  # in your app, query the database instead


def export_limit(tenant, report_id):  # the same parameters as the task, without self
    return 10 if tenant in PREMIUM_TENANTS else 3


@app.task(base=SingletonTask, lock_args="tenant", on_conflict="wait", lock_limit=export_limit)
def export_by_plan(tenant, report_id): ...


@app.task(
    base=SingletonTask,
    bind=True,
    lock_rate="100/m",
    lock_args=(),  # all calls share the rate; with "account", each account has its own
    lock_limit=math.inf,  # how many may run at once
    max_retries=10,  # each back-off is a retry
)
def call_api(self, url):
    try:
        with urlopen(url, timeout=30) as response:
            return response.read().decode()
    except HTTPError as error:
        if error.code == 429:
            raise self.back_off(error.headers.get("Retry-After"), exc=error)
        raise


@app.task(base=SingletonTask, lock_args="doc_id", lock_debounce=5)
def reindex(doc_id, text):
    return f"indexed {text}"


@app.task(base=SingletonTask, bind=True, lock_scope="workflow")
def nightly(self):
    loads = [load.s(branch) for branch in ("north", "south")]
    return self.replace(chord(loads, summarise.s()))


@app.task  # the steps can be plain tasks
def load(branch):
    time.sleep(2)  # your work
    return branch


@app.task
def summarise(branches):
    return f"loaded {len(branches)} branches"


@app.task(
    base=SingletonTask,
    lock_args="environment",  # or a deploy of another version would have its own lock
    on_conflict="interrupt",
)
def deploy(environment, version, servers=10):
    try:
        for _ in range(servers):
            time.sleep(0.1)  # your work
    finally:
        print("cleaning up after", version)  # also runs if the task is interrupted
    return f"{version} is live on {environment}"
