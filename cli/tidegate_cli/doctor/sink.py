"""Checks a sink's destination by logging in to it as the sink would."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tidegate_cli.doctor.findings import Finding, failed, ok
from tidegate_wire.errors import TidegateError

if TYPE_CHECKING:
    from tidegate_sinks.target import Target


def judge_destination(target: Target) -> list[Finding]:
    """Whether the sink could write there."""
    return [asyncio.run(_judge(target))]


async def _judge(target: Target) -> Finding:
    try:
        return ok(target.name, await target.check())
    except TidegateError as error:
        return failed(target.name, str(error), error.hint or "", error.exit_code)
    finally:
        await target.close()
