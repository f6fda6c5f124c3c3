"""Provides `BlockingConsumer`, which reads streams with a plain `for` loop, for scripts and notebooks."""

import asyncio
from collections.abc import Awaitable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import Self, Unpack

from tidegate.consumer import Consumer
from tidegate.kafka_settings import Position
from tidegate.options import BatchOptions, ConsumerOptions
from tidegate_values.event import Event, StreamPartition
lazy from tidegate_values.mappings import TopicMappings


class BlockingConsumer:
    """A `Consumer` without `async` and `await`. It takes the same arguments and raises the same errors.

    ```python
    for event in BlockingConsumer("events", core="127.0.0.1:9092", until_end=True):
        print(event.edge, event.device, event.payload)
    ```

    A loop over it opens and closes it. To use it before or after the loop as well, open it with `with`.
    """

    def __init__(self, *streams: str, core: str, **options: Unpack[ConsumerOptions]) -> None:
        self._consumer = Consumer(*streams, core=core, **options)
        self._options = options
        self._runner: asyncio.Runner | None = None

    def __enter__(self) -> Self:
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        try:
            self._run(self._consumer.__aenter__())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._run(self._consumer.__aexit__(None, None, None))
        finally:
            runner, self._runner = self._runner, None
            if runner is not None and _is_in_event_loop():
                runner.get_loop().close()
            elif runner is not None:
                runner.close()

    def __iter__(self) -> Iterator[Event]:
        if self._runner is None:
            with self:
                yield from self
            return
        consumer = self._consumer
        while (event := consumer._next_buffered() or self._run(anext(consumer, None))) is not None:
            yield event

    def batches(self, events_max: int | None = None, **limits: Unpack[BatchOptions]) -> Iterator[list[Event]]:
        """See `Consumer.batches`."""
        if self._runner is None:
            with self:
                yield from self.batches(events_max, **limits)
            return
        batches = self._consumer.batches(events_max, **limits)
        while (events := self._run(anext(batches, None))) is not None:
            yield events

    def commit(self, event: Event | None = None) -> None:
        """See `Consumer.commit`."""
        self._run(self._consumer.commit(event))

    def seek(self, partition: StreamPartition, position: Position) -> None:
        """See `Consumer.seek`."""
        self._run(self._consumer.seek(partition, position))

    def stop(self) -> None:
        """See `Consumer.stop`."""
        self._consumer.stop()

    def complete_up_to(self) -> dict[str, datetime | None]:
        """See `Consumer.complete_up_to`."""
        return self._run(self._consumer.complete_up_to())

    def lag(self) -> dict[StreamPartition, int]:
        """See `Consumer.lag`."""
        return self._run(self._consumer.lag())

    @property
    def next_offsets(self) -> dict[StreamPartition, int]:
        """See `Consumer.next_offsets`."""
        return self._consumer.next_offsets

    @property
    def checkpoints(self) -> dict[StreamPartition, str]:
        """See `Consumer.checkpoints`."""
        return self._consumer.checkpoints

    @property
    def mappings(self) -> TopicMappings | None:
        """See `Consumer.mappings`."""
        return self._consumer.mappings

    @property
    def mappings_problem(self) -> str | None:
        """See `Consumer.mappings_problem`."""
        return self._consumer.mappings_problem

    @property
    def skipped_events(self) -> int:
        """See `Consumer.skipped_events`."""
        return self._consumer.skipped_events

    @property
    def expired_events(self) -> int:
        """See `Consumer.expired_events`."""
        return self._consumer.expired_events

    def _run[T](self, call: Awaitable[T]) -> T:
        """Run a call on the caller's thread, so that hooks run there too.

        If that thread already runs an event loop, as in a notebook, use a helper thread instead.
        """
        if self._runner is None:
            raise RuntimeError("the consumer is not open: use `with BlockingConsumer(...) as consumer`")
        if not _is_in_event_loop():
            return self._runner.run(_awaited(call))
        loop = self._runner.get_loop()
        task = loop.create_task(_awaited(call))
        with ThreadPoolExecutor(1, thread_name_prefix="tidegate-blocking") as thread:
            try:
                return thread.submit(loop.run_until_complete, task).result()
            except KeyboardInterrupt:
                loop.call_soon_threadsafe(task.cancel)
                raise


async def _awaited[T](call: Awaitable[T]) -> T:
    return await call


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
