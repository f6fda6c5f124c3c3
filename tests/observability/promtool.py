"""Runs promtool, Prometheus's own checker."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.peers import require_peer

PROMETHEUS = Path(__file__).parents[2] / "docs" / "prometheus"


def promtool(*arguments: str, standard_input: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = [require_peer("promtool"), *arguments]
    return subprocess.run(
        command, input=standard_input, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=PROMETHEUS, check=False
    )
