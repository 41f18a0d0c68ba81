"""moto, an emulator of Amazon SQS, on a loopback port. The fixture ``sqs`` starts it."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from ports import ReservedPort
from redis_server import END_WITH_PARENT
from support.waiting import wait_until

REGION = "us-east-1"
PROGRAM = Path(__file__).with_name("sqs_emulator.py")


class SqsServer:
    """The emulator, until the ``with`` block ends.

    Attributes:
        endpoint: Its URL.
        caller_url: A broker URL for it, whose requests are neither counted nor denied.
        client: A boto3 client, of which the same is true.
    """

    def __init__(self) -> None:
        import boto3  # only the dependency group "sqs" has it

        self._port = ReservedPort()
        self.endpoint = f"http://127.0.0.1:{self._port.number}"
        self.caller_url = f"sqs://tests:fake@127.0.0.1:{self._port.number}"
        self.client = boto3.Session("tests", "fake").client(
            "sqs", REGION, endpoint_url=self.endpoint
        )

    def __enter__(self) -> SqsServer:
        command = [sys.executable, str(PROGRAM), str(self._port.number)]
        self._process = subprocess.Popen(command, preexec_fn=END_WITH_PARENT)
        wait_until(self._is_listening, "moto listens")
        return self

    def __exit__(self, *_: object) -> None:
        self.client.close()
        self._process.kill()
        self._process.wait()
        self._port.release()

    def settings(self, queue: str, predefined: bool = False, **options: Any) -> dict[str, Any]:
        """The settings of a worker or a caller that uses this queue.

        Args:
            queue: Its name. Celery creates it unless it exists or is predefined.
            predefined: Whether it is in ``predefined_queues``, and so the only one allowed.
            **options: More transport options.
        """
        if predefined:
            options["predefined_queues"] = {queue: {"url": self.url(queue)}}
        return {
            "broker_url": f"sqs://fake:fake@127.0.0.1:{self._port.number}",
            "broker_transport_options": {
                "region": REGION,
                "is_secure": False,
                "wait_time_seconds": 1,
                "polling_interval": 0.2,
                **options,
            },
            "task_default_queue": queue,
        }

    def create(self, queue: str, visibility_timeout: int = 1800, max_receives: int = 0) -> str:
        """Create a queue as Terraform would, and return its name.

        Args:
            queue: Its name. It is a FIFO queue if that ends in ``.fifo``.
            visibility_timeout: In seconds.
            max_receives: If not 0, a redrive policy moves a message to ``dead-<queue>`` after so
                many deliveries.
        """
        attributes = {"VisibilityTimeout": str(visibility_timeout)}
        if queue.endswith(".fifo"):
            attributes["FifoQueue"] = "true"
        if max_receives:
            target = self._attributes(self.create(f"dead-{queue}"))["QueueArn"]
            policy = {"deadLetterTargetArn": target, "maxReceiveCount": max_receives}
            attributes["RedrivePolicy"] = json.dumps(policy)
        self.client.create_queue(QueueName=queue, Attributes=attributes)
        return queue

    def url(self, queue: str) -> str:
        """The URL of a queue in moto's default account."""
        return f"{self.endpoint}/123456789012/{queue}"

    def queues(self) -> set[str]:
        """The names of all queues, those of earlier tests included."""
        return {url.rpartition("/")[2] for url in self.client.list_queues().get("QueueUrls", [])}

    def count(self, queue: str) -> int:
        """How many messages a queue has: visible, in flight or delayed."""
        found = self._attributes(queue)
        kinds = "", "NotVisible", "Delayed"
        return sum(int(found[f"ApproximateNumberOfMessages{kind}"]) for kind in kinds)

    def dead_letters(self, queue: str) -> int:
        """How many messages the redrive policy of a queue has moved away, if it has one."""
        return self.count(f"dead-{queue}") if f"dead-{queue}" in self.queues() else 0

    def requests(self, queue: str) -> Counter[str]:
        """How often Celery has requested each action on a queue, such as ``"SendMessage"``."""
        return Counter(self._control(queue))

    @contextmanager
    def denying(self, action: str, queue: str) -> Iterator[None]:
        """A block in which Celery lacks the permission for one action on a queue."""
        self._control(f"{queue}?deny={action}")
        try:
            yield
        finally:
            self._control(f"{queue}?deny=")

    def end_visibility_timeout(self, queue: str) -> None:
        """Deliver all messages again that are in flight now."""
        self._control(f"{queue}?expire")

    def _control(self, path: str) -> dict[str, int]:
        with urlopen(f"{self.endpoint}/tests/{path}") as answer:
            return json.load(answer)

    def _attributes(self, queue: str) -> dict[str, str]:
        answer = self.client.get_queue_attributes(QueueUrl=self.url(queue), AttributeNames=["All"])
        return answer["Attributes"]

    def _is_listening(self) -> bool:
        assert self._process.poll() is None, "moto has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port.number)) == 0
