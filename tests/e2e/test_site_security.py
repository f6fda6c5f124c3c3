"""Each listener admits only the roles that are meant for it, and a revocation survives a restore of the cluster."""

import json
import shutil
import ssl
import struct

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.support.certificates import Authority
from tests.support.gateway import Gateway
from tests.support.ports import free_port
from tests.support.site import PATIENCE_S
from tests.support.tls_clients import ACCEPTED, API_VERSIONS, CONNECT, heard
from tests.support.waiting import wait_until
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.observe.doctor.findings import CheckResult
from tidegate_admin.observe.doctor.site_list import check_against_folder, check_at_bridge
from tidegate_core.cluster.replication.transport.messages import PEER_API
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.signing import new_key, pem
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust
from tidegate_wire.errors import UnreachableError
from tidegate_wire.uplink.topics import client_id

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

OPENS = {
    "node": {"core", "peer", "check"},
    "admin": {"core", "peer", "check", "edge"},
    "bridge": {"core", "check"},
    "edge": {"core", "check", "uplink"},
    "no-role": {"core", "check", "edge"},
    "listed-no-role": {"core", "check", "edge", "uplink"},
    "joined": {"check", "uplink"},
    "own-device": {"edge"},
    "other-device": set(),
    "enrolled-device": {"edge"},
    "other-ca": set(),
    "no-certificate": set(),
}
"""By certificate, the listeners that serve it. At `core`, ACLs decide what a client may do next."""


@pytest.fixture
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("sites")) as gateway:
        yield gateway.secure()


def reply(address, identity, request):
    try:
        return heard(address, identity, request)
    except ssl.SSLError, ConnectionError:
        return b""


def opens_uplink(address, identity, name):
    own = client_id(name).encode()
    body = b"\0\4MQTT\4\2\0\0" + len(own).to_bytes(2) + own
    return reply(address, identity, bytes([0x10, len(body)]) + body) == ACCEPTED


def test_every_listener_against_every_kind_of_certificate(gateway, tmp_path):
    gateway.enrolled("home", tmp_path / "home")
    edge, trusted = f"127.0.0.1:{free_port()}", tmp_path / "trusted.crt"
    gateway.options["home"] += ["--tls-listen", edge]
    gateway.options["bridge-2"] += ["--edges-without-role", "listed-*"]
    gateway.restart("home", "bridge-2")
    trusted.write_text("".join(file.read_text() for file in gateway.pki.glob("*authority.crt")))
    issued = {role: gateway.authority.identity(role, role=role) for role in ("node", "bridge", "edge")}
    issued |= {name: gateway.authority.identity(name) for name in ("no-role", "listed-no-role")}
    issued |= {"admin": gateway.admin, "joined": gateway.enrolled("joined", tmp_path / "joined")}
    issued["other-ca"] = Authority(tmp_path / "other").identity("other-ca", role="admin")
    clients = {name: TlsIdentity(one.certificate, one.key, trusted) for name, one in issued.items()}
    (tmp_path / "list.csv").write_text("site,device\nhome,own-device\njoined,other-device\n")
    for file in gateway.registry.issue_devices(tmp_path / "list.csv", days=1, renew=False):
        clients[file.stem] = TlsIdentity(file, file.with_suffix(".key"), trusted)
    clients["no-certificate"] = TlsTrust(trusted)
    key, token = new_key(), gateway.registry.device_line("home/enrolled-device", hours=1).split(":")[-1]
    request = json.dumps({"ask": "enrol", "statement": token, "key": pem(key.public_key()).decode()}) + "\n"
    clients["enrolled-device"] = enrolled = TlsIdentity(tmp_path / "crt", tmp_path / "key", trusted)
    enrolled.certificate.write_text(json.loads(heard(gateway.join, TlsTrust(trusted), request.encode()))["certificate"])
    enrolled.key.write_bytes(pem(key))
    wait_until(lambda: opens_uplink(gateway.uplink, clients["edge"], "edge"), PATIENCE_S, "the bridge admits edges")

    def served(name, client):
        at_core = bool(reply(gateway.nodes[0], client, API_VERSIONS))
        as_peer = reply(gateway.nodes[0], client, struct.pack(">ihhih", 10, PEER_API, 0, 1, -1))
        for order in ("revoke", "list", "records", "sync"):  # no certificate replaces a statement of the CA
            assert reply(gateway.join, client, b'{"ask": "%b"}\n' % order.encode())[:8] in (b"", b'{"error"')
        return {
            "core": at_core,
            "peer": at_core and b"not among the superusers" not in as_peer,
            "uplink": opens_uplink(gateway.uplink, client, name),
            "check": b"again_s" in reply(gateway.join, client, b'{"ask": "check"}\n'),
            "edge": reply(edge, client, CONNECT) == ACCEPTED,
        }

    assert {name: {at for at, yes in served(name, one).items() if yes} for name, one in clients.items()} == OPENS

    gateway.part("home").wait_for_log("uplink.producer_taken", PATIENCE_S)
    without_role = gateway.authority.identity("home")
    gateway.kill("home")
    wait_until(lambda: opens_uplink(gateway.uplink, without_role, "home"), PATIENCE_S, "a known edge needs no role")


def test_a_revocation_survives_a_restore_and_a_bridge_that_is_down(gateway, tmp_path):
    def admits(name):
        return opens_uplink(gateway.uplink, sites[name], name)

    sites = {name: gateway.enrolled(name, tmp_path / name) for name in ("stolen", "kept")}
    data, backup = str(gateway.data_dir("core")), str(tmp_path / "backup")
    assert tidegate("cluster", "backup", backup, "--data-dir", data, timeout_s=PATIENCE_S).returncode == 0
    second = f"127.0.0.1:{free_port()}"
    gateway.options["bridge-2"] += ["--join-listen", second]
    gateway.restart("bridge-2")
    gateway.registry.open(join=second, uplink=f"mqtts://{gateway.uplink}")
    gateway.registry.open(join=gateway.join, uplink=f"mqtts://{gateway.uplink}")
    gateway.kill("bridge")
    gateway.site_command("revoke", "stolen")
    gateway.launch("stolen").wait_for_log("its certificate is revoked", PATIENCE_S)
    for name in ("stolen", "bridge-2", "core"):
        gateway.kill(name)
    with pytest.raises(UnreachableError, match="kept-out is not locked out yet"):
        SiteRegistry(gateway.pki, pauses_s=()).revoke("kept-out", remove=False, force=True)

    restored = tidegate("cluster", "restore", backup, "--replace", "--data-dir", data, timeout_s=PATIENCE_S)
    assert "tidegate site sync" in restored.stdout + restored.stderr
    gateway.restart("core", "bridge-2")
    gateway.part("bridge-2").wait_for_log("site_list_out_of_date", PATIENCE_S)
    assert not admits("stolen")
    assert not admits("kept")
    listed = tidegate("site", "list", cwd=gateway.directory, timeout_s=PATIENCE_S)
    assert "revoked  stolen" in listed.stdout
    assert "lacks the revocation of kept-out, stolen" in listed.stderr
    for (finding,) in (check_against_folder(gateway.pki), check_at_bridge(Address.parse(second), gateway.admin)):
        assert (finding.verdict, "tidegate site sync" in finding.remedy) == (CheckResult.FAILED, True)
    gateway.site_command("sync")
    assert (admits("stolen"), admits("kept")) == (False, True)

    # A new cluster, and a bridge without a copy of the list: a joined site's certificate reveals the loss.
    for name in ("bridge-2", "core"):
        gateway.kill(name)
    shutil.rmtree(data)
    (gateway.pki / "bridge-2-site-list.jsonl").unlink()
    gateway.restart("core", "bridge-2")
    wait_until(lambda: heard(gateway.uplink, gateway.admin, CONNECT) == ACCEPTED, PATIENCE_S, "it has read the list")
    assert not admits("stolen")
    gateway.part("bridge-2").wait_for_log("does not list the join of stolen", PATIENCE_S)
    gateway.site_command("sync")
    assert (admits("stolen"), admits("kept")) == (False, True)
    assert [finding.verdict for finding in check_against_folder(gateway.pki)] == [CheckResult.OK]
