"""Keeps the reason why the last setup failed, for `status` and the alarm service. The services may run regardless."""

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_admin.install.containers.requests import Containers
from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import Alert
from tidegate_runtime.causes import SETUP_FAILED
from tidegate_runtime.container_volume import volume
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import TidegateError

_SEE_LOG: Final = "see the log of the container admin; after you have corrected the cause, start the gateway again"


@dataclass(frozen=True, slots=True)
class SetupFailure:
    """The file that exists from a failed setup until one succeeds."""

    root: Path

    @property
    def file(self) -> Path:
        """It is outside the settings, so that no backup has it."""
        return Containers(self.root).folder / "setup.failure"

    def write(self, reason: str, hint: str | None = None) -> None:
        """Record a failure. A full disk must not hide the failure itself."""
        with suppress(OSError):
            replace_file(self.file, json.dumps([" ".join(reason.split()), hint or _SEE_LOG]).encode(), mode=0o600)

    @contextmanager
    def recorded(self) -> Iterator[None]:
        """Record how the setup in this block ends."""
        try:
            yield
        except (TidegateError, OSError) as error:
            self.write(str(error), getattr(error, "hint", None))
            raise
        self.file.unlink(missing_ok=True)


def setup_alerts(now_ms: int) -> list[Alert]:
    """Report a failed setup of the gateway in whose container this process runs."""
    with suppress(OSError, ValueError, TypeError):
        if root := volume():
            reason, hint = json.loads(SetupFailure(root).file.read_bytes())
            text = f"The gateway's last setup failed: {reason}"
            return [Finding(SETUP_FAILED, "gateway", text, f"{hint[:1].upper()}{hint[1:]}.").as_alert(now_ms)]
    return []
