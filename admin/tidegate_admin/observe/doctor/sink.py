"""Checks a sink's destination by logging in to it as the sink would."""

import asyncio
from typing import Protocol

from tidegate_admin.observe.doctor.findings import Finding, failed, ok
from tidegate_wire.errors import TidegateError


class Destination(Protocol):
    """What the check needs of a sink's target."""

    @property
    def name(self) -> str:
        """The destination, without secrets."""

    async def check(self) -> str:
        """Log in, and describe what was found."""

    async def close(self) -> None:
        """Close the connection."""


def judge_destination(target: Destination) -> list[Finding]:
    """Whether the sink could write there."""
    return [asyncio.run(_judge(target))]


async def _judge(target: Destination) -> Finding:
    try:
        return ok(target.name, await target.check())
    except TidegateError as error:
        return failed(target.name, str(error), error.hint or "", error.exit_code)
    finally:
        await target.close()
