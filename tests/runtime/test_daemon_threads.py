"""Name lookups that hang take a limited number of threads, and none from the loop's pool."""

import asyncio
import socket
import threading

import pytest

from tidegate_runtime.daemon_threads import LOOKUPS_MAX, DaemonLookupLoop
from tidegate_runtime.tasks import cancel_and_wait


def test_abandoned_lookups_are_limited_and_leave_the_pool_free(monkeypatch):
    gives_up, asked = threading.Event(), []

    def hang(host, _port):
        asked.append(host)
        gives_up.wait()
        raise socket.gaierror(host)

    async def look_up():
        loop = asyncio.get_running_loop()
        for _ in range(2 * LOOKUPS_MAX):
            attempt = asyncio.create_task(loop.getaddrinfo("abandoned", 1883))
            await asyncio.sleep(0)
            await cancel_and_wait([attempt])
        threads = [thread for thread in threading.enumerate() if thread.name == "name-lookup"]
        await asyncio.to_thread(gives_up.set)
        with pytest.raises(socket.gaierror, match="later"):
            await loop.getaddrinfo("later", 1883)
        for thread in threads:
            thread.join()

    monkeypatch.setattr(socket, "getaddrinfo", hang)
    with asyncio.Runner(loop_factory=DaemonLookupLoop) as runner:
        runner.run(look_up())
    assert asked.count("abandoned") == LOOKUPS_MAX
