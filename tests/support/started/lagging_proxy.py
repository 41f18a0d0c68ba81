"""A program: passes on what clients say to a Redis, and what servers say to each other with faults.

``python lagging_proxy.py PORT UPSTREAM SECONDS``: the stream to replicas is so late. Ended with its
server, it takes along what the replicas have not received yet, as a network does. SIGUSR1 cuts the
server off from replicas and Sentinels, but not from clients; SIGUSR2 ends that.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import suppress

CHUNK = 1 << 16
#: What replicas and Sentinels say first, and clients never.
SAID_BY_SERVERS = (b"REPLCONF", b"PSYNC", b"sentinel-")


class Proxy:
    """Between one server and all that talk to it."""

    def __init__(self, upstream: int, late: float) -> None:
        self._upstream, self._late = upstream, late
        self._is_whole = asyncio.Event()
        self._is_whole.set()

    async def serve(self, port: int) -> None:
        """Until the process ends."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGUSR1, self._is_whole.clear)
        loop.add_signal_handler(signal.SIGUSR2, self._is_whole.set)
        server = await asyncio.start_server(self._connect, "127.0.0.1", port)
        await server.serve_forever()

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            theirs = await asyncio.open_connection("127.0.0.1", self._upstream)
        except OSError:
            writer.close()
            return
        is_of_server = asyncio.Event()
        await asyncio.gather(
            self._pass_forth(reader, theirs[1], is_of_server),
            self._pass_back(theirs[0], writer, is_of_server),
        )

    async def _pass_forth(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        is_of_server: asyncio.Event,
    ) -> None:
        with suppress(OSError):
            while chunk := await reader.read(CHUNK):
                if any(word in chunk for word in SAID_BY_SERVERS):
                    is_of_server.set()
                if is_of_server.is_set():
                    await self._is_whole.wait()
                writer.write(chunk)
                await writer.drain()
        writer.close()

    async def _pass_back(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        is_of_server: asyncio.Event,
    ) -> None:
        loop, queue = asyncio.get_running_loop(), asyncio.Queue[tuple[float, bytes]]()

        async def write() -> None:
            while True:
                due, chunk = await queue.get()
                if not chunk:
                    return
                if is_of_server.is_set():
                    await asyncio.sleep(due - loop.time())
                    await self._is_whole.wait()
                writer.write(chunk)
                await writer.drain()

        writing = asyncio.create_task(write())
        with suppress(OSError):
            while chunk := await reader.read(CHUNK):
                queue.put_nowait((loop.time() + self._late, chunk))
        queue.put_nowait((0.0, b""))
        with suppress(OSError):
            await writing
        writer.close()


async def main(port: int, upstream: int, late: float) -> None:
    """See above."""
    await Proxy(upstream, late).serve(port)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])))
