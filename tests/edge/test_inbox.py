"""Tests how the uplink's inbox starts operations on the event log."""

import asyncio

import pytest

from tidegate_edge.uplink.inbox import Inbox


async def noting(steps, awaited):
    steps.append("begun")
    try:
        steps.append(await awaited)
    finally:
        steps.append("ended")


async def test_an_operation_that_need_not_wait_ends_within_the_call():
    steps, ready, failed = [], asyncio.Future(), asyncio.Future()
    ready.set_result(7)
    Inbox().begin(noting(steps, ready))
    assert steps == ["begun", 7, "ended"]
    failed.set_exception(OSError("the disk has failed"))
    with pytest.raises(OSError, match="disk"):
        Inbox().begin(noting(steps, failed))


async def test_the_next_step_raises_the_error_of_an_operation_that_had_to_wait():
    inbox, later = Inbox(), asyncio.Future()
    inbox.begin(noting([], later))
    later.set_exception(OSError("the disk has failed"))
    await inbox.wake.wait()
    with pytest.raises(OSError, match="disk"):
        inbox.inputs.popleft()(0)


async def test_closing_cancels_an_operation_that_waits():
    inbox, steps, later = Inbox(), [], asyncio.Future()
    inbox.begin(noting(steps, later))
    await inbox.close()
    assert later.cancelled()
    assert steps == ["begun", "ended"]
