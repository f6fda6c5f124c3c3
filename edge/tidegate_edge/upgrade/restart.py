"""Handles `tidegate site restart`: the edge shuts down cleanly, and its process then runs its command line again.

That works without a supervisor. The command stays open, and the new edge answers it, which shows that it is back.
"""

import asyncio
import os
from typing import Final, NoReturn

import structlog

from tidegate_runtime import signals
from tidegate_wire.uplink.commands import Command

_VARIABLE: Final = "RESTARTED_FOR_COMMAND"
"""Tells the new edge which command it has carried out. Unlike a file, this works on a full disk."""

log = structlog.get_logger()


class Restart:
    """A request to restart this process."""

    def __init__(self) -> None:
        self._command = ""
        self._is_requested = asyncio.Event()

    async def handle(self, command: Command) -> bytes:
        """Answer if this process is the result of the command. Otherwise, wait for the shutdown."""
        if os.environ.get(_VARIABLE) != command.id:
            log.info("edge.restarting", sender=command.sender)
            self._command = command.id
            self._is_requested.set()
            await asyncio.Event().wait()
        return b""

    @property
    def is_requested(self) -> bool:
        """Whether the edge is to shut down."""
        return self._is_requested.is_set()

    async def requested(self) -> None:
        """Return when the edge is to shut down."""
        await self._is_requested.wait()

    def replace_process(self) -> NoReturn:
        """Start the edge again. Call this once it has shut down."""
        signals.replace_process({_VARIABLE: self._command})
