"""Limits a whole call of the SDK to its `timeout_s`, however many requests it makes and whatever it is queued after."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from tidegate.errors import UnreachableError

GRACE_S: Final = 1.0
"""Each request has `timeout_s` too. If the first one times out, it gets this long to report a more exact error."""

HINT: Final = "is it running, and is the address right? `tidegate status` shows its state"


class Deadline:
    """The time by which a call ends.

    Args:
        core: The core's addresses, for the error.
        timeout_s: The call's timeout.
        doubt: What is uncertain after a timeout, as the end of the error's sentence.
        hint: The error's hint.
        began_s: When the call began, by `time.monotonic`. The default is now.
    """

    def __init__(
        self, core: str, timeout_s: float, doubt: str = "", hint: str = HINT, *, began_s: float | None = None
    ) -> None:
        self._core, self._timeout_s, self._doubt, self._hint = core, timeout_s, doubt, hint
        self._began_s = time.monotonic() if began_s is None else began_s
        self._timer: asyncio.Timeout | None = None

    @property
    def left_s(self) -> float:
        """The time that is left, including the grace."""
        return max(self._began_s + self._timeout_s + GRACE_S - time.monotonic(), 0.0)

    def error(self) -> UnreachableError:
        """Build the error of a call that has missed this deadline."""
        doubt = self._doubt and f", so {self._doubt}"
        return UnreachableError(
            f"the core at {self._core} does not answer within {self._timeout_s:g} s{doubt}", hint=self._hint
        )

    def renew(self) -> None:
        """Count from now. A call that reads a stream of any length does this whenever records arrive."""
        self._began_s = time.monotonic()
        if self._timer is not None and not self._timer.expired():
            self._timer.reschedule(asyncio.get_running_loop().time() + self.left_s)

    @asynccontextmanager
    async def enforced(self) -> AsyncIterator[None]:
        """Cancel the block at the deadline, and raise `UnreachableError`."""
        timer = asyncio.timeout(self.left_s)
        try:
            async with timer as self._timer:
                yield
        except TimeoutError:
            if timer.expired():
                raise self.error() from None
            raise
        finally:
            self._timer = None
