"""A task that was cancelled still gets through its closing."""

import asyncio

import pytest

from tidegate_wire.tasks import closing_timeout


@pytest.mark.parametrize(("delay_s", "cancels", "wanted"), [(0, 1, ["late", "closed"]), (3600, 2, [])])
async def test_closing_goes_on_when_its_time_is_up_but_not_when_cancelled_again(delay_s, cancels, wanted):
    steps = []

    async def serve():
        try:
            await asyncio.Event().wait()
        finally:
            try:
                async with closing_timeout(delay_s):
                    await asyncio.Event().wait()
            except TimeoutError:
                steps.append("late")
            steps.append("closed")

    task = asyncio.create_task(serve())
    for _ in range(cancels):
        await asyncio.sleep(0)
        task.cancel()
    await asyncio.wait([task])
    assert steps == wanted
    assert task.cancelled()
