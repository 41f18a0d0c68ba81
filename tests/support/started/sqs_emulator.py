"""The program behind :mod:`sqs_server`: moto's SQS, which also counts and denies requests.

moto serves each request in a thread, without a mutex. It could lose a message that is sent while
another one is deleted, or give one message to two workers, and a test would blame the package. So
here it serves one request at a time, and a long poll lets others pass while it waits.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import time
from collections import Counter, defaultdict
from io import BytesIO
from select import select
from threading import Condition, local

from moto.moto_server.werkzeug_app import create_backend_app
from moto.sqs.models import SQSBackend, sqs_backends
from werkzeug import Request, Response, run_simple

moto = create_backend_app("sqs")
receive_at_once = SQSBackend.receive_message
turn = Condition()
this = local()
#: Queue → how often Celery has requested each action.
requests = defaultdict(Counter)
#: Queue → the action that Celery may not request.
denied = {}


def receive(backend, queue, count, seconds, *args, **kwargs):
    """A long poll that gives up its turn while it finds nothing."""
    deadline = time.monotonic() + seconds
    while not select([this.socket], [], [], 0)[0]:  # it is readable once the client is gone
        messages = receive_at_once(backend, queue, count, 0, *args, **kwargs)
        if messages or time.monotonic() >= deadline:
            return messages
        turn.wait(0.25)  # nobody notifies it when a visibility timeout ends
    return []


@Request.application
def serve(request):
    """Answer a request to SQS, or one from a test to ``/tests/<queue>``."""
    if request.path.startswith("/tests/"):
        queue = request.path.removeprefix("/tests/")
        if "deny" in request.args:
            denied[queue] = request.args["deny"]
        if "expire" in request.args:
            with turn:
                for message in sqs_backends["123456789012"]["us-east-1"].get_queue(queue)._messages:
                    message.visible_at = 0
        return Response(json.dumps(requests[queue]))

    this.socket, body = request.environ["werkzeug.socket"], request.get_data()
    request.environ["wsgi.input"] = BytesIO(body)  # for moto, which reads it again
    # boto3 sends JSON, and kombu's own client may send a form.
    action = request.headers.get("X-Amz-Target", "").rpartition(".")[2] or request.values["Action"]
    named = re.search(r"123456789012(?:/|%2F)([\w.-]+)", f"{request.path} {body.decode()}")
    with turn:
        if named and "Credential=tests/" not in request.headers.get("Authorization", ""):
            requests[named[1]][action] += 1
            if denied.get(named[1]) == action:
                error = {"__type": "AccessDenied", "message": f"Not authorized for sqs:{action}"}
                return Response(json.dumps(error), 403, mimetype="application/x-amz-json-1.0")
        if action != "ReceiveMessage":
            turn.notify_all()
        return Response.from_app(moto, request.environ, buffered=True)


if __name__ == "__main__":
    SQSBackend.receive_message = receive
    # For this check, moto counts the whole queue several times for each message that it delivers.
    SQSBackend.is_message_valid_based_on_retention_period = lambda *_: True
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    run_simple("127.0.0.1", int(sys.argv[1]), serve, threaded=True)
