"""The launcher, ``python -m web_shop``. It is not part of the shop, so you need not copy it."""

from __future__ import annotations

import argparse
import os
import socket
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

from fleet import STOPPED_WITHIN, Fleet, FleetError, note_signals
from redis_program import RedisServerNotFound
from redis_server import RedisServer

DESCRIPTION = """\
Start a ticket shop on this machine, with its own Redis, database and Celery worker.
Ctrl-C stops it, and deletes its orders.
"""


def main() -> int:
    """Run the command; returns the exit code."""
    parser = argparse.ArgumentParser("web_shop", description=DESCRIPTION)
    parser.add_argument(
        "--port", type=int, default=8000, help="0 for any free port (default: %(default)s)"
    )
    port = parser.parse_args().port
    try:
        listener = socket.create_server(("127.0.0.1", port), backlog=2048)
    except (OSError, OverflowError) as error:
        parser.error(f"cannot listen on port {port}: {error}. Pass --port 0 for any free port")
    note_signals()
    try:
        with listener, RedisServer() as redis, TemporaryDirectory(prefix="web-shop-") as folder:
            os.environ["WEB_SHOP_REDIS_URL"] = redis.url()
            os.environ["WEB_SHOP_DATABASE"] = str(Path(folder, "shop.sqlite3"))
            _serve(listener)
    except (FleetError, RedisServerNotFound) as error:
        print(f"web_shop: {error}", file=sys.stderr)
    return 1  # Ctrl-C exits from within the loop


def _serve(listener: socket.socket) -> None:
    """Run the worker and the web server until one of them ends, or a signal comes."""
    # Imported late, because the shop reads its environment on import.
    import uvicorn

    from . import orders, tasks, web

    orders.create_table()
    server = uvicorn.Server(uvicorn.Config(web.web, log_level="warning"))
    # In a thread, where uvicorn leaves the signals to us.
    serving = Thread(target=server.run, args=([listener],), daemon=True)
    with Fleet(tasks.app, "web-shop") as fleet:
        print("Starting the worker …", flush=True)
        fleet.start_worker("worker", slots=2, queue="celery")
        fleet.wait_until_ready()
        serving.start()
        host, port = listener.getsockname()
        print(f"Redis:    {os.environ['WEB_SHOP_REDIS_URL']}")
        print(f"Database: {os.environ['WEB_SHOP_DATABASE']}")
        print(f"Shop:     http://{host}:{port}/ (Ctrl-C stops it)", flush=True)
        try:
            while serving.is_alive():
                fleet.check()
                time.sleep(0.2)
        finally:
            server.should_exit = True
            serving.join(STOPPED_WITHIN)


if __name__ == "__main__":
    sys.exit(main())
