"""Tests that real sites reach their desired state with no operator, on a closed gateway with two bridges."""

import asyncio
import json
import shutil

import pytest

from tests.cli.commands.tidegate import in_process
from tests.e2e.cards import DATA, boot, card, is_online, new_token, operate, run_edge
from tests.support.certificates import tls_options
from tests.support.gateway import Gateway
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate_admin.cluster.stream_catalog import read_newest
from tidegate_admin.fleet.desired.store import DesiredStore
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.configuration.desired import FILE_NAME
from tidegate_edge.configuration.stored import Stored
from tidegate_runtime.desired.progress import LEASE_KEY
from tidegate_runtime.desired.records import ACCOUNT_PAGES_STREAM, DESIRED_STREAM, PROGRESS_STREAM

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FLEET = "[all]\nlocal = ['private/#']\n[groups.cellular]\nlabels = {link = 'lte'}\nkeepalive_s = 99\n"
ON_FIBRE, ON_LTE = ({"local": ["private/#"]}, set()), ({"local": ["private/#"], "keepalive_s": 99}, {"meter"})


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    """Everything is declared before the first site exists."""
    with Gateway(tmp_path_factory.mktemp("desired")) as gateway:
        gateway.secure()
        gateway.token = new_token(gateway, "--label", "link=lte")
        core = ["--core", gateway.nodes[0], *tls_options(gateway.admin)]
        wait_until(lambda: in_process("site", "desired", *core).exit_code == 0, PATIENCE_S, "the streams exist")
        (file := gateway.directory / "fleet.toml").write_text(FLEET)
        operate(gateway, "config", "apply", str(file), "--all", "--hold", "0.1", with_core=True)
        operate(gateway, "device", "add", "meter", "--label", "link=lte", "--certificate", with_core=True)
        yield gateway


def reaches(root, state):
    def has():
        return Stored.read(root / DATA / FILE_NAME).kept.settings, set(StoredAccounts.read(root / DATA).accounts)

    wait_until(lambda: has() == state, PATIENCE_S, f"{root.name} has {state}")


def joined(gateway, root, name):
    assert boot(card(root, gateway.token, name)) == name
    return run_edge(gateway, root)


def with_admin(gateway, identity, job):
    async def run():
        async with KafkaAdmin(gateway.nodes[0], tls=identity) as admin:
            return await job(admin)

    return asyncio.run(run())


@pytest.mark.parametrize("gateway", ["own"], indirect=True)  # other tests add declarations
def test_a_site_that_joins_is_relabelled_and_is_replaced_gets_what_is_declared(gateway, tmp_path):
    edge = joined(gateway, tmp_path / "first", "truck")
    reaches(tmp_path / "first", ON_LTE)
    for link, state in (("fibre", ON_FIBRE), ("lte", ON_LTE)):
        assert "site desired --publish" in operate(gateway, "site", "label", "truck", f"link={link}").stderr
        operate(gateway, "site", "desired", "--publish", with_core=True)  # this gateway has no context
        reaches(tmp_path / "first", state)

    operate(gateway, "site", "replace", "truck", with_core=True)  # the old edge still runs
    second = joined(gateway, tmp_path / "second", "truck")
    reaches(tmp_path / "second", ON_LTE)
    edge.kill()
    shown = json.loads(operate(gateway, "site", "desired", "truck", "--json", with_core=True).stdout)
    assert [(one["what"], one["scope"]) for one in shown["declared"]] == [
        ("version 1", "all sites"),
        ("add meter", "link=lte"),
    ]
    assert [one["subject"] for one in shown["sites"]] == ["settings", "accounts"]
    second.kill()


def test_a_bridge_cannot_declare_anything(gateway):
    bridge = gateway.authority.identity("bridge-3", role="bridge")
    for stream in (DESIRED_STREAM, ACCOUNT_PAGES_STREAM):
        with pytest.raises(RequestRefused, match="can't be written"):
            with_admin(gateway, bridge, lambda admin, at=stream: DesiredStore(admin).write(at, {"a": b"{}"}))


def test_a_login_that_may_only_send_commands_changes_a_site_and_the_gateway_leaves_that_alone(
    gateway, tmp_path, caplog
):
    edge = joined(gateway, root := tmp_path / "mill", "mill")
    reaches(root, ON_LTE)
    admin = ["--core", gateway.nodes[0], *tls_options(gateway.admin)]
    assert in_process("acl", "add", "anna", "--role", "commander", *admin).exit_code == 0
    anna = ["--core", gateway.nodes[0], *tls_options(gateway.authority.identity("anna"))]
    (file := tmp_path / "fleet.toml").write_text("[all]\nkeepalive_s = 77\n")
    wait_until(lambda: is_online(gateway, "mill"), PATIENCE_S, "the site has reported after its restart")
    done = in_process("config", "apply", str(file), "--site", "mill", "--hold", "0.1", *anna)
    assert (done.exit_code, ": applied" in done.stdout) == (0, True), done.stderr
    assert "replaced later don't get this" in caplog.text + done.stderr
    words = "Edge mill lacks its desired settings (newer)"
    wait_until(lambda: words in in_process("status", "--all", *admin).stdout, PATIENCE_S, words)
    reaches(root, ({"keepalive_s": 77}, {"meter"}))
    edge.kill()

    operate(gateway, "site", "replace", "mill", *anna)
    commands = in_process("command", "list", *admin).stdout.splitlines()
    queued = "".join(line for line in commands if " mill " in line and "desired-" not in line)
    assert ('"keepalive_s":77' in queued, '"meter"' in queued) == (True, True), commands


@pytest.mark.long
def test_another_bridge_takes_over(gateway, tmp_path):
    def holder():
        records = with_admin(gateway, gateway.admin, lambda admin: read_newest(admin, PROGRESS_STREAM))
        return next((json.loads(one.value)["bridge"] for one in records if one.key == LEASE_KEY.encode()), "")

    edge = joined(gateway, root := tmp_path / "barn", "barn")
    reaches(root, ON_LTE)
    gateway.kill("bridge-2")
    wait_until(lambda: holder().endswith(gateway.address("bridge")), PATIENCE_S, "bridge-1 has the lease")
    gateway.launch("bridge-2")
    gateway.kill("bridge")
    edge.kill()
    for file in (root / DATA).glob("*.json"):
        shutil.move(file, tmp_path)
    run_edge(gateway, root)
    reaches(root, ON_LTE)
