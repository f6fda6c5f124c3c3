"""Repeats a call to a cluster while its error is transient."""

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable, Container
from typing import Final

from tidegate_runtime.kafka_client.conversation import CoreUnreachable, RequestRefused
from tidegate_wire.kafka.messages import ErrorCode

PAUSE_S: Final = 0.2

RETRIABLE: Final = frozenset(code for code in ErrorCode if code.retriable)
"""All errors that Kafka's protocol guide calls retriable."""


async def retrying[T](
    call: Callable[[], Awaitable[T]], codes: Container[ErrorCode], *, tries: float = math.inf, for_s: float = math.inf
) -> T:
    """Await `call()`, and repeat it while the cluster is unreachable or refuses with one of `codes`.

    Raises:
        TidegateError: another error, or the last one after `tries` attempts or `for_s` seconds.
    """
    clock_s = asyncio.get_running_loop().time
    end_s = clock_s() + for_s
    for attempt in itertools.count(1):
        try:
            return await call()
        except (CoreUnreachable, RequestRefused) as error:
            is_transient = isinstance(error, CoreUnreachable) or error.code in codes
            if not is_transient or attempt >= tries or clock_s() >= end_s:
                raise
        await asyncio.sleep(PAUSE_S)
    raise AssertionError
