"""Measures the lower bound for a synchronous write to three nodes, using only asyncio, loopback and fdatasync.

No Kafka protocol, no checksums, no Raft. The leader hands each message on, every node appends it and syncs on a thread,
as a node does that must go on answering meanwhile, and the client is answered once two of the three have it.
"""

import asyncio
import multiprocessing
import os
import queue
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

MESSAGE = b"x" * 100


def measure(directory: Path, count: int) -> list[float]:
    """Milliseconds that each of `count` messages took."""
    with ExitStack() as stack:
        (client, leader), (to_second, second), (to_third, third) = (_connect(stack) for _ in range(3))
        for number, sockets in enumerate([(second, []), (third, []), (leader, [to_second, to_third])]):
            node = multiprocessing.get_context("spawn").Process(
                target=_Node.serve, args=(directory / f"floor-{number}", *sockets)
            )
            node.start()
            stack.callback(node.join)
            stack.callback(node.kill)
        client.settimeout(60)
        times_ms = []
        for _ in range(count):
            start_s = time.perf_counter()
            client.sendall(MESSAGE)
            client.recv(1)
            times_ms.append((time.perf_counter() - start_s) * 1000)
        return times_ms


def _connect(stack: ExitStack) -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
    for end in ends:
        stack.enter_context(end).setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return ends


class _Node:
    """Answers its sender with one byte for each message that is safe."""

    def __init__(self, path: Path, sender: socket.socket, followers: Sequence[socket.socket]) -> None:
        self._loop = asyncio.new_event_loop()
        self._file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
        self._sender, self._followers = sender, followers
        self._unsynced: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._synced = [0] * (1 + len(followers))
        self._answered = 0

    @classmethod
    def serve(cls, path: Path, sender: socket.socket, followers: Sequence[socket.socket]) -> None:
        self = cls(path, sender, followers)
        self._loop.add_reader(sender, self._append)
        for number, follower in enumerate(followers, 1):
            self._loop.add_reader(follower, self._hear, number, follower)
        threading.Thread(target=self._sync, daemon=True).start()
        self._loop.run_forever()

    def _append(self) -> None:
        messages = self._sender.recv(100 * len(MESSAGE))
        if not messages:
            raise SystemExit
        for follower in self._followers:
            follower.sendall(messages)
        os.write(self._file, messages)
        self._unsynced.put(len(messages) // len(MESSAGE))

    def _sync(self) -> None:
        while count := self._unsynced.get():
            while not self._unsynced.empty():
                count += self._unsynced.get()
            os.fdatasync(self._file)
            self._loop.call_soon_threadsafe(self._count, 0, count)

    def _hear(self, node: int, follower: socket.socket) -> None:
        self._count(node, len(follower.recv(4096)))

    def _count(self, node: int, count: int) -> None:
        self._synced[node] += count
        safe = sorted(self._synced)[len(self._synced) // 2]
        if safe > self._answered:
            self._sender.sendall(bytes(safe - self._answered))
            self._answered = safe
