"""What a command writes to the core is copied beside the server's settings, whatever the command is called."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from typer.testing import CliRunner

from tests.admin.install.server_files import folder, server  # noqa: F401 # fixtures
from tests.sinks.rig import create_stream, running_core
from tidegate import Gateway
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup import not_repeated
from tidegate_admin.recovery.backup.changes import keep_changes
from tidegate_admin.recovery.later_metadata import FOLDER_NAME
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_cli.commands.framework import command_group
from tidegate_core.cluster.metadata.later_records import decode_copy
from tidegate_runtime.writes import Write, writes_noted

# ruff: noqa: F811 # the fixtures are imported
pytestmark = pytest.mark.slow
MAPPINGS = "tidegate.mappings"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("core")
    with running_core(directory) as core:
        for stream in (MAPPINGS, "tidegate.commands", "tidegate.watches", "events"):
            create_stream(core, stream)
        yield core.address, directory / "data"


@pytest.fixture
def core(node, server):
    """The address of a node that the server takes for its own."""
    address, data_dir = node
    (server.etc / "core.toml").write_text(f'data_dir = "{data_dir}"\n')
    return address


def write_record(core, key, stream=MAPPINGS):
    async def write():
        async with KafkaAdmin(core) as admin:
            await append_records(admin, stream, [(key, b"{}")])

    asyncio.run(write())


def copied_keys(server):
    copies = (decode_copy(file.read_bytes()) for file in (server.etc / FOLDER_NAME).glob("*.records"))
    return {change.key.decode() for copy in copies for change in copy.get(MAPPINGS, ())}


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_new_command_that_writes_in_a_thread_and_is_interrupted_is_kept(server, core, folder, has_backup):
    if has_backup:
        server.must("server", "backup", folder)
    app = command_group()

    @app.command()
    def invented():
        with ThreadPoolExecutor() as threads:
            threads.submit(write_record, core, f"invented {has_backup}").result()
        raise KeyboardInterrupt

    assert CliRunner().invoke(app, [], env=server.env).exit_code
    assert f"invented {has_backup}" in copied_keys(server)


def test_without_a_backup_a_change_of_the_metadata_is_copied_and_a_listing_copies_nothing(server, core):
    for words in (("stream", "list"), ("stream", "describe", "events"), ("group", "list"), ("status",)):
        server.must(*words, "--core", core)
    assert not (server.etc / FOLDER_NAME).exists()
    server.must("stream", "create", "created", "--core", core)
    (copy,) = (server.etc / FOLDER_NAME).iterdir()
    assert b"created" in copy.read_bytes()


def test_a_backup_and_status_catch_up_on_the_records_of_other_machines(server, core, folder):
    for words in (("server", "backup", folder), ("status", "--core", core)):
        write_record(core, key := f"before {words[1]}")
        server.must(*words)
        assert key in copied_keys(server)


def test_records_are_left_for_a_command_that_is_still_changing_the_server(server, core, folder):
    server.must("server", "backup", folder)
    write_record(core, "meanwhile")
    with Inventory(server.etc / "pki").locked():
        assert not keep_changes(ServerLayout(server.root), timeout_s=0.2)
    assert "meanwhile" in copied_keys(server)


def test_only_records_that_a_restore_returns_are_noted(node):
    async def send():
        async with Gateway(node[0]) as gateway:
            await gateway.send("plant", "valve", b"open")

    with writes_noted() as written:
        write_record(node[0], "plant", "tidegate.watches")
        assert not written
        asyncio.run(send())
        assert written == {Write.RECORDS}


def test_a_change_of_a_group_is_noted_once_it_has_succeeded(server, core, folder):
    server.must("server", "backup", folder)
    reset = ("group", "reset", "audit", "--to", "end", "--stream", "events", "--core", core)
    server.must(*reset, "--plan")
    assert server.run(*reset).returncode  # it is not confirmed
    server.must(*reset, "--yes")
    server.must("group", "delete", "audit", "--core", core, "--yes")
    noted = [line.split("`")[1] for line in (server.etc / not_repeated.NAME).read_text().splitlines()]
    assert noted == [
        f"sudo tidegate group reset audit --core {core} --to end --stream events",
        f"sudo tidegate group delete audit --core {core}",
    ]
