"""Clusters that are rolled back as a virtual machine's snapshot would be: their files are copied, and copied back."""

import shutil
from contextlib import ExitStack

from tests.sdk.streams import Core
from tests.sinks.rig import running_core
from tests.support.ports import free_ports


class BuiltInSnapshots:
    """The built-in core, which keeps its address over restarts."""

    def __init__(self, directory):
        self.directory, self.data = directory, directory / "data"
        self.core = Core(f"127.0.0.1:{free_ports(1)[0]}")
        self._running = ExitStack()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        self._running.enter_context(running_core(self.directory, self.core.address))

    def stop(self):
        self._running.close()

    def restart(self):
        self.stop()
        self.start()

    def take(self):
        self.stop()
        shutil.copytree(self.data, self.directory / "snapshot")
        self.start()

    def roll_back(self):
        self.stop()
        shutil.rmtree(self.data)
        shutil.copytree(self.directory / "snapshot", self.data)
        self.start()


class KafkaSnapshots(BuiltInSnapshots):
    """A running `ApacheKafka` of one node."""

    def __init__(self, kafka):
        self.directory, self._kafka = kafka.directory, kafka
        self.data = kafka.directory / kafka.nodes[1].properties["log.dirs"]
        self.core = Core(str(kafka.address))

    def start(self):
        self._kafka.start()

    def stop(self):
        self._kafka.kill()
