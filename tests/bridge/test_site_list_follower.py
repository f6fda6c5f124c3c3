"""Tests how a bridge reads the site list from a core, and when it admits edges."""

import asyncio
import socket
from contextlib import aclosing
from random import Random

import pytest

from tests.support.certificates import Authority
from tests.support.ports import free_port
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.sites import follower as module
from tidegate_bridge.sites.follower import SiteListFollower
from tidegate_bridge.uplink.admission import UplinkGate
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteRecord

BACKUP_S, RESTORE_S = 1_000, 2_000


class Bridge:
    def __init__(self, directory, core):
        identity = Authority(directory / "pki").identity("bridge")
        self._signer = read_authority(directory / "pki")
        self.client, self.gate = KafkaClient([core], chance=Random(1).random, request_timeout_ms=10_000), UplinkGate()
        self.list = SiteListFollower(self.client, self.gate, identity=identity, file=directory / "list", forget=str)

    def version(self, starts_s, nonce=""):
        statement = Statement(kind="version", starts_s=starts_s, expires_s=1, nonce=nonce)
        return SiteRecord(statement, self._signer.state(statement))

    async def sync(self, version):
        await self.list.read()
        await self.list.write([version])
        await self.list.read()

    async def aclose(self):
        await self.client.close()


async def test_a_version_from_after_the_backup_shows_that_a_revocation_may_be_lost(stage, tmp_path):
    async with aclosing(Bridge(tmp_path, await stage.core())) as bridge:
        await bridge.sync(bridge.version(RESTORE_S, nonce=str(BACKUP_S)))
        for harmless_s in (BACKUP_S - 1, BACKUP_S):
            await bridge.list.note_version(bridge.version(harmless_s).signed)
        assert not bridge.gate.closed_because

        await bridge.list.note_version(bridge.version(BACKUP_S + 1).signed)
        assert "out of date" in bridge.gate.closed_because
        await bridge.list.read()
        assert "out of date" in bridge.gate.closed_because

        await bridge.sync(bridge.version(RESTORE_S + 1))
        assert not bridge.gate.closed_because


@pytest.mark.parametrize("has_core", [True, False])
async def test_the_wait_for_the_first_read_ends_with_an_open_gate_only_if_the_core_answers(
    stage, tmp_path, monkeypatch, has_core
):
    monkeypatch.setattr(module, "FIRST_READ_STALL_S", 3_600)
    core = await stage.core() if has_core else Address("127.0.0.1", free_port())
    async with aclosing(Bridge(tmp_path, core)) as bridge, asyncio.TaskGroup() as tasks:
        following = tasks.create_task(bridge.list.run())
        await bridge.list.wait_for_first_read()
        following.cancel()
    assert bridge.gate.opened.is_set() == has_core


async def test_a_core_that_answers_nothing_does_not_keep_a_bridge_from_starting(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "FIRST_READ_STALL_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with aclosing(Bridge(tmp_path, Address(*frozen.getsockname()))) as bridge, asyncio.TaskGroup() as tasks:
            following = tasks.create_task(bridge.list.run())
            await asyncio.wait_for(bridge.list.wait_for_first_read(), 10)
            following.cancel()
    assert bridge.gate.closed_because
