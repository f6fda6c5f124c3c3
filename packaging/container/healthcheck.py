"""Exits with 0 if the part that writes the ready file in the first argument serves, and answers `/healthz`.

Not `/readyz`: an edge without its uplink does just what it is there for. It imports little, as it runs often and in
the part's own allowance of memory.
"""

import json
import socket
import sys

try:
    with open(sys.argv[1], "rb") as ready:  # noqa: PTH123 - see above
        address = json.load(ready)["metrics"]
    if address:
        host, _, port = address.rpartition(":")
        with socket.create_connection((host.strip("[]"), int(port)), timeout=8) as part:
            part.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
            status = part.makefile("rb").readline()
        if b" 200 " not in status:
            sys.exit(f"/healthz answers {status!r}")
except OSError as error:
    sys.exit(f"the part does not serve: {error}")
