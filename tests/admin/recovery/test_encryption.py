"""Which files a backup without the CA's key encrypts, and which keys open them."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_admin.recovery.backup.encryption import current_cas, decrypted, encrypted, is_public
from tidegate_admin.recovery.backup.folder import Entry, has_encrypted, pack_entries
from tidegate_admin.trust.ca import authority
from tidegate_admin.trust.ca.rotation import FolderRotation
from tidegate_runtime.enrolment.signing import Signer, pem, to_der
from tidegate_wire.errors import IntegrityError

FILE = Path("files.tar")
SECRET = Entry("etc/tidegate/kafka/client.properties", 0o640, b"sasl.password=hunter2")
PUBLIC = Entry("etc/tidegate/core.toml", 0o644, b"node_id = 1")


@pytest.fixture(scope="module")
def cas(tmp_path_factory):
    """Three CAs, each as its certificate and its key."""
    folders = [tmp_path_factory.mktemp("ca") / "pki" for _ in range(3)]
    for folder in folders:
        authority.make_authority(folder)
    return [(to_der(one.certificate), pem(one.key)) for one in map(authority.read_authority, folders)]


@given(contents=st.lists(st.binary(max_size=2000), max_size=5))
def test_the_key_of_each_named_ca_opens_the_files_and_no_other_does(cas, contents):
    entries = [PUBLIC, SECRET, *(Entry(f"srv/{number}", 0o600, one) for number, one in enumerate(contents))]
    stored = encrypted(entries, [cas[0][0], cas[1][0]])
    assert b"hunter2" not in pack_entries(stored)
    assert decrypted(stored, [cas[0][1]], FILE) == decrypted(stored, [b"", cas[2][1], cas[1][1]], FILE) == entries
    assert decrypted(stored, [cas[2][1], b"not a key", cas[0][0]], FILE) == stored


@given(position=st.integers(min_value=0), bit=st.integers(0, 7))
def test_a_changed_bit_never_gives_other_files(cas, position, bit):
    (stored,) = encrypted([SECRET], [cas[0][0]])
    content = bytearray(stored.content)
    for index in (position % 300, -1 - position % 10_000):  # in the line of JSON, and in the archive
        (changed := content.copy())[index] ^= 1 << bit
        try:
            assert has_encrypted(decrypted([stored._replace(content=bytes(changed))], [cas[0][1]], FILE))
        except IntegrityError:
            continue


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("etc/tidegate/tls/both.crt", b"-----BEGIN EC PRIVATE KEY-----"),
        ("etc/tidegate/kafka/keystore.p12", b"\x30\x82"),
        ("etc/tidegate/grafana-admin.password", b"wet"),
        ("etc/tidegate/pki/list-order", b"signed"),
        ("etc/tidegate/sink-postgres.toml", b'dsn = "postgresql://me:wet@db/sensors"'),
        ("etc/tidegate/bridge.toml", 'broker = "mqtt://me:wet@broker"'.encode("utf-16")),
        ("etc/tidegate/alarms.toml", b'[[notify]]\nurl = "https://hooks.example/secret"'),
        ("etc/systemd/system/tidegate-bridge.service.d/mine.conf", b"Environment=TOKEN=wet"),
        ("srv/unknown.toml", b"token = 'wet'"),
    ],
)
def test_a_file_that_may_hold_a_secret_is_encrypted_whatever_its_mode(name, content):
    assert not is_public(Entry(name, 0o644, content))


def test_only_current_cas_open_the_files_also_on_a_server_that_has_joined(tmp_path):
    authority.make_authority(pki := tmp_path / "pki")
    first, rotation = (pki / "authority.crt").read_bytes(), FolderRotation(pki)

    def after(step):
        step()
        rotation.update_files()
        own = [Entry(f"etc/tidegate/pki/{file.name}", 0, file.read_bytes()) for file in pki.iterdir() if file.is_file()]
        joined = [Entry("etc/tidegate/tls/authority.crt", 0, first)]
        joined.append(Entry("var/lib/tidegate/core-tls/certificate.trust", 0, (pki / "rotations").read_bytes()))
        assert current_cas(own) == current_cas(joined)
        return current_cas(own)

    (old,) = current_cas([Entry("etc/tidegate/tls/authority.crt", 0, first)])
    assert len(after(rotation.begin)) == 2
    assert after(rotation.abandon) == [old]
    both = after(rotation.begin)
    assert both == [old, to_der(Signer.read_all(pki / "next-authority.pem")[0].certificate)]
    assert after(lambda: rotation.retire(is_stolen=True)) == both[1:]


def test_nothing_is_encrypted_for_a_ca_whose_key_the_operator_may_not_have(tmp_path):
    authority.make_authority(tmp_path / "pki")
    other = Signer.read_all(authority.site_authority(tmp_path / "pki"))[0]
    assert current_cas([Entry("etc/tidegate/tls/authority.crt", 0, pem(other.certificate))]) == []
