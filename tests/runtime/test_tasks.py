"""Tests that a cancelled task still completes its clean-up."""

import asyncio

import pytest

from tidegate_runtime.tasks import begin, closing_timeout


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


async def noting(steps, awaited):
    steps.append("begun")
    try:
        steps.append(await awaited)
    finally:
        steps.append("ended")


async def test_what_need_not_wait_needs_no_task():
    steps, ready = [], asyncio.Future()
    ready.set_result(7)
    assert begin(noting(steps, ready)) is None
    assert steps == ["begun", 7, "ended"]


@pytest.mark.parametrize("rounds", [0, 2])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_what_has_to_wait_goes_on_as_a_task(rounds, is_cancelled):
    steps, later = [], asyncio.Future()
    task = begin(noting(steps, later))
    assert steps == ["begun"]
    for _ in range(rounds):
        await asyncio.sleep(0)
    if is_cancelled:
        task.cancel()
    else:
        later.set_result(7)
    await asyncio.wait([task])
    assert task.cancelled() == later.cancelled() == is_cancelled
    assert steps == (["begun", "ended"] if is_cancelled else ["begun", 7, "ended"])
