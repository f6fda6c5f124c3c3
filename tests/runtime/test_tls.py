"""Handshakes of real certificates, in memory."""

import shutil
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.certificates import Authority
from tidegate_runtime.tls.identity import IncompleteIdentityError, TlsCertificate, TlsIdentity, TlsTrust, client_tls
from tidegate_wire.errors import ConfigError


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


def shake_hands(
    client: ssl.SSLContext, server: ssl.SSLContext, *, host: str = "localhost"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Both ends after the handshake; raises what either of them has against the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server, server_hostname=host)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(4):
        for end in (client_end, server_end):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    client_end.write(b"hello")
    assert server_end.read(5) == b"hello"
    return client_end, server_end


def name_of(certificate: object) -> str:
    assert isinstance(certificate, dict)
    return str(dict(part[0] for part in certificate["subject"])["commonName"])


@pytest.mark.parametrize("name", ["oslo-3", "x" * 64])
def test_a_part_knows_the_name_by_which_others_know_it(authority: Authority, name: str) -> None:
    identity = authority.identity(name, hosts=())
    _, server_end = shake_hands(identity.client_context(), authority.identity("bridge-1").server_context())
    assert identity.name() == name == name_of(server_end.getpeercert())


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_both_sides_learn_who_the_other_is(authority: Authority, host: str) -> None:
    edge, bridge = authority.identity("oslo-3", hosts=()), authority.identity("bridge-1")
    client_end, server_end = shake_hands(edge.client_context(), bridge.server_context(), host=host)
    assert name_of(client_end.getpeercert()) == "bridge-1"
    assert name_of(server_end.getpeercert()) == "oslo-3"


def test_who_is_not_of_the_authority_is_refused(authority: Authority, tmp_path: Path) -> None:
    bridge = authority.identity("bridge-1")
    stranger = Authority(tmp_path / "other").identity("oslo-3")
    believing = TlsIdentity(stranger.certificate, stranger.key, authority.certificate)
    with pytest.raises(ssl.SSLCertVerificationError, match="certificate verify failed"):
        shake_hands(stranger.client_context(), bridge.server_context())  # the client does not believe the server
    with pytest.raises(ssl.SSLCertVerificationError, match="certificate verify failed"):
        shake_hands(believing.client_context(), bridge.server_context())  # nor the server the client


def test_who_shows_no_certificate_is_refused(authority: Authority) -> None:
    anybody = ssl.create_default_context(cafile=authority.certificate)
    with pytest.raises(ssl.SSLError, match="PEER_DID_NOT_RETURN_A_CERTIFICATE"):
        shake_hands(anybody, authority.identity("bridge-1").server_context())


def test_a_certificate_that_is_out_of_date_or_of_another_host_is_refused(authority: Authority) -> None:
    edge, bridge = authority.identity("oslo-3"), authority.identity("bridge-1", hosts=("bridge.example",))
    old = authority.identity("oslo-4", age_days=31)
    with pytest.raises(ssl.SSLCertVerificationError, match="not valid for 'localhost'"):
        shake_hands(edge.client_context(), bridge.server_context())
    with pytest.raises(ssl.SSLCertVerificationError, match="certificate has expired"):
        shake_hands(old.client_context(), bridge.server_context(), host="bridge.example")


def test_a_listener_takes_up_files_that_changed(authority: Authority, tmp_path: Path) -> None:
    edge, old = authority.identity("oslo-3"), authority.identity("bridge-1")
    server = old.server_context()
    renewed = authority.identity("bridge-2")
    replace(old.certificate, renewed.certificate)
    client_end, _ = shake_hands(edge.client_context(), server)  # the key does not fit yet: as before
    assert name_of(client_end.getpeercert()) == "bridge-1"
    replace(old.key, renewed.key)
    client_end, _ = shake_hands(edge.client_context(), server)
    assert name_of(client_end.getpeercert()) == "bridge-2"

    other = Authority(tmp_path / "other")
    replace(old.authorities, other.certificate)
    with pytest.raises(ssl.SSLCertVerificationError):  # whom it believed before, it believes no more
        shake_hands(edge.client_context(), server)


def replace(file: Path, content_of: Path) -> None:
    copy = file.with_suffix(".new")
    shutil.copyfile(content_of, copy)
    copy.replace(file)


def test_a_file_that_can_not_be_used_is_named(authority: Authority, tmp_path: Path) -> None:
    good, other = authority.identity("oslo-3"), authority.identity("oslo-4")
    empty = tmp_path / "empty"
    empty.touch()
    locked = tmp_path / "locked.key"
    locked.write_text("-----BEGIN ENCRYPTED PRIVATE KEY-----\n")
    wrong = {
        "tls_key: .*oslo-4.key is not the key of .*oslo-3.crt": TlsIdentity(
            good.certificate, other.key, good.authorities
        ),
        "tls_key: .*none can't be read: No such file": TlsIdentity(
            good.certificate, tmp_path / "none", good.authorities
        ),
        "tls_key: .*locked.key has a passphrase": TlsIdentity(good.certificate, locked, good.authorities),
        "tls_certificate: .*oslo-3.key holds no certificate in PEM": TlsIdentity(good.key, good.key, good.authorities),
        "tls_authorities: .*empty holds no certificate in PEM": TlsIdentity(good.certificate, good.key, empty),
    }
    for message, identity in wrong.items():
        for make in (identity.client_context, identity.server_context):
            with pytest.raises(ConfigError, match=message):
                make()


def test_damaged_files_are_named(authority: Authority, tmp_path: Path) -> None:
    good = authority.identity("oslo-3")
    damaged = tmp_path / "damaged.crt"
    damaged.write_bytes(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    with pytest.raises(ConfigError, match=r"tls_certificate, tls_key: .*damaged\.crt"):
        TlsIdentity(damaged, good.key, good.authorities).client_context()
    with pytest.raises(ConfigError, match=r"tls_authorities: .*damaged\.crt"):
        TlsIdentity(good.certificate, good.key, damaged).client_context()
    with pytest.raises(ConfigError, match="damaged certificate"):
        TlsIdentity(damaged, good.key, good.authorities).validity()


def test_it_says_how_long_its_certificate_is_valid(authority: Authority) -> None:
    now = datetime.now(UTC)
    starts, ends = authority.identity("oslo-3", age_days=10).validity()
    assert abs(now - starts - timedelta(days=10, hours=1)) < timedelta(minutes=2)
    assert abs(ends - now - timedelta(days=20)) < timedelta(minutes=2)


def test_all_three_files_are_named_or_none(tmp_path: Path) -> None:
    assert TlsIdentity.of(None, None, None) is None
    assert TlsIdentity.of(tmp_path, tmp_path, tmp_path) == TlsIdentity(tmp_path, tmp_path, tmp_path)
    with pytest.raises(IncompleteIdentityError, match="tls_certificate, tls_key and tls_authorities go together"):
        TlsIdentity.of(tmp_path, None, tmp_path)


def test_a_client_without_a_certificate_still_checks_the_listener(authority, monkeypatch):
    edge = authority.identity("oslo-3")
    listener = TlsCertificate(edge.certificate, edge.key).server_context()
    given = client_tls(None, None, authority.certificate)
    client_end, server_end = shake_hands(given.client_context(), listener)
    assert (name_of(client_end.getpeercert()), server_end.getpeercert()) == ("oslo-3", None)
    with pytest.raises(ssl.SSLCertVerificationError, match="not valid for"):
        shake_hands(given.client_context(), listener, host="elsewhere.example")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(TlsTrust().client_context(), listener)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.certificate))  # now it is one of the system's
    shake_hands(TlsTrust().client_context(), listener)
    assert client_tls(edge.certificate, edge.key, edge.authorities) == edge
    with pytest.raises(IncompleteIdentityError):
        client_tls(edge.certificate, None, None)
