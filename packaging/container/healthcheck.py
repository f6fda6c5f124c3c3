"""Exits with 0 if the component is serving and answers `/healthz`. The first argument is its ready file.

A bridge's ready file names those of the further bridges in its container, which are checked too.

It does not check `/readyz`, because waiting for another service is no reason to restart. It imports little, because it
runs often and counts towards the container's memory limit.
"""

import json
import os
import socket
import sys

files = [sys.argv[1]]
try:
    while files:
        with open(files.pop(), "rb") as ready:  # noqa: PTH123 - see above
            facts = json.load(ready)
            # /dev/shm can outlive a restart, but each start creates /dev/fd. A later step of the clock moves neither.
            if os.fstat(ready.fileno()).st_mtime_ns < os.lstat("/dev/fd").st_mtime_ns:
                sys.exit("the component has not become ready since the container started")
        files += facts.get("further_ready_files", ())
        if address := facts["metrics"]:
            host, _, port = address.rpartition(":")
            with socket.create_connection((host.strip("[]"), int(port)), timeout=8) as part:
                part.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
                status = part.makefile("rb").readline()
            if b" 200 " not in status:
                sys.exit(f"/healthz answers {status!r}")
except OSError as error:
    sys.exit(f"the component is not serving: {error}")
