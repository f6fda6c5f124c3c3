"""Sends commands to an edge that runs in the test's process, from a bridge's real ledger and without a core."""

import asyncio
import itertools
import socket
from contextlib import asynccontextmanager, closing, suppress
from types import SimpleNamespace

from tests.edge.support import EDGE
from tests.support.waiting import until
from tidegate_bridge.commands.ledger import CommandLedger
from tidegate_edge import service
from tidegate_edge.agent import Agent
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.uplink import Uplink
from tidegate_wire.uplink.commands import COMMANDS_STREAM, RING, Command, Poll


class CommandSource:
    """Takes the uplink's place at the downlink of each agent that the edge starts."""

    def __init__(self, ledger):
        self.now_ms = 1_700_000_000_000
        self.is_online = True
        self.agent = None
        self.starts = 0
        self.outcomes = []
        self.task = None
        self._ledger = ledger
        self._ids = itertools.count()

    @property
    def port(self):
        return self.agent.running.addresses["listen"].port

    def started(self, agent):
        self.agent, self.starts = agent, self.starts + 1
        if self.is_online:
            self.connect()

    def connect(self):
        downlink, loop = self.agent.running.downlink, asyncio.get_running_loop()

        def answer(payload, confirmed):
            poll = Poll.decode(payload)
            outcomes, commands = self._ledger.prepare(EDGE, poll, self.now_ms)
            self.outcomes += outcomes
            for outcome in outcomes:
                self._ledger.add_outcome(outcome, self.now_ms)
            confirmed()
            downlink.received(self._ledger.reply(EDGE, poll, commands, self.now_ms).encode())

        downlink.connected(lambda *message: loop.call_soon(answer, *message), None)
        downlink.received(RING)

    def send(self, device, **fields):
        command = Command(edge=EDGE, device=device, id=f"c{next(self._ids)}", **fields)
        record = SimpleNamespace(offset=0, timestamp_ms=self.now_ms, key=EDGE.encode(), value=command.encode())
        self._ledger.add_command(COMMANDS_STREAM, record)
        self.agent.running.downlink.received(RING)
        return command

    async def outcome(self, command, status=None):
        """The command's outcome with this status; by default its last one. Fails if the edge exits."""

        def found():
            assert not self.task.done(), self.task.exception()
            of_command = (one for one in self.outcomes if one.key == command.key)
            return next((one for one in of_command if (one.status is status if status else one.final)), None)

        await until(found, f"command {command.id} has an outcome", 60)
        return found()


@asynccontextmanager
async def commanded_edge(monkeypatch, source, data_dir, **more_settings):
    """Run a whole edge. Its uplink leads to a port of the test that refuses connections, and counts as up."""

    class AttachedAgent(Agent):
        async def start(self):
            address = await super().start()
            source.started(self)
            return address

    monkeypatch.setattr(service, "Agent", AttachedAgent)
    monkeypatch.setattr(Uplink, "is_up", True)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        uplink = f"mqtt://127.0.0.1:{refusing.getsockname()[1]}"
        given = {"listen": "127.0.0.1:0"} | more_settings
        settings = EdgeSettings(id=EDGE, uplink=uplink, data_dir=data_dir, disk_free_bytes_min=0, **given)
        starts, source.task = source.starts, asyncio.create_task(service.run(settings))
        try:
            await until(lambda: source.starts > starts or source.task.done(), "the edge has started")
            yield
        finally:
            source.task.cancel()
            with suppress(asyncio.CancelledError):
                await source.task


@asynccontextmanager
async def command_source():
    with closing(CommandLedger()) as ledger:
        yield CommandSource(ledger)
