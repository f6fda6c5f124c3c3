"""Which mosquitto is installed: 2.0 and 2.1 read the same files differently."""

import functools
import re
import subprocess


@functools.cache
def mosquitto_version(program):
    """The major and minor version, such as 2.0."""
    usage = subprocess.run([program, "-h"], capture_output=True, text=True, check=False, timeout=20).stdout
    return re.search(r"version (\d+\.\d+)", usage)[1]
