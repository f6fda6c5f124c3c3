"""The admin client that asks for the ids of a cluster and its streams."""

import subprocess
import sys

from tests.support.ports import free_port

PROGRAM = """
import sys, time, tidegate

class FreedLate:
    def __del__(self, sleep=time.sleep):
        sleep(1)

late = FreedLate()
late.identity = tidegate.Consumer("events", core=sys.argv[1], timeout_s=0.5)._identity
late.identity.describe(["events"])
"""


def test_a_program_exits_although_a_request_ends_while_python_shuts_down():
    subprocess.run([sys.executable, "-c", PROGRAM, f"127.0.0.1:{free_port()}"], check=True, timeout=30)
