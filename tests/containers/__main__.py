"""`python -m tests.containers [COMMAND]` runs a command or a shell on the host of a new engine, and then removes it."""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.containers.choice import chosen_engine
from tests.containers.images import VARIABLE, build_once

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="tidegate-images-") as temporary:
        images = Path(os.environ.get(VARIABLE) or temporary).absolute()
        build_once(images)
        with chosen_engine(images) as engine:
            sys.exit(subprocess.call(engine.command(*sys.argv[1:] or ["bash"]), env=engine.environment))
