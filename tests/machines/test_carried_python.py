"""The carried Python runs on each Debian release that has only the packages that it asks for."""

import json
import shutil

import pytest

from tests.machines.roots import CODENAMES, run, unpacked_root
from tests.support.carried_python import interpreter
from tests.support.peers import require_peer
from tidegate_admin.trust.ca.authority import issue, make_authority

pytestmark = [pytest.mark.packages, pytest.mark.peer("mmdebstrap"), pytest.mark.timeout(900)]

PREFIX = "/usr/lib/carried"
PROGRAM = """
import ctypes, datetime, decimal, hashlib, importlib, json, os, pathlib, platform, pyexpat, sqlite3, ssl, sysconfig
import zoneinfo
from compression import zstd

for file in pathlib.Path(sysconfig.get_path("stdlib"), "lib-dynload").iterdir():
    importlib.import_module(file.name.partition(".")[0])
assert zstd.decompress(zstd.compress(b"reading" * 99)) == b"reading" * 99
assert sqlite3.connect(":memory:").execute("SELECT 6 * 7").fetchone() == (42,)
assert ctypes.CDLL(None).getpid() == os.getpid()
assert datetime.datetime(2026, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")).tzname() == "CEST"

def is_trusted(name):
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(f"/{name}.pem")
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = serving.wrap_bio(up, down, server_side=True)
    client = ssl.create_default_context().wrap_bio(down, up, server_hostname="localhost")
    for side in (client, server) * 2:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLCertVerificationError:
            return False
    return bool(client.getpeercert())

print(json.dumps({
    "machine": platform.machine(),
    "trusted": [name for name in ("bundled", "hashed", "unknown") if is_trusted(name)],
    "ciphers": [one["name"] for one in ssl.create_default_context().get_ciphers() if one["protocol"] == "TLSv1.3"],
    "has_legacy_provider": bool(hashlib.new("md4")),
    "versions": {
        "python": platform.python_version(),
        "openssl": ssl.OPENSSL_VERSION.split()[1],
        "libexpat": pyexpat.EXPAT_VERSION.removeprefix("expat_"),
        "libmpdec": decimal.__libmpdec_version__,
    },
}))
"""

OPENSSL_POLICY = """openssl_conf = init
config_diagnostics = 1
[init]
providers = providers
ssl_conf = ssl
[providers]
default = active
legacy = active
[active]
activate = 1
[ssl]
system_default = tls
[tls]
Ciphersuites = TLS_CHACHA20_POLY1305_SHA256
"""


def add_certificates(root, folder):
    """Give three CAs a server certificate each. The system trusts one CA by its bundle, and one by its folder."""
    (trusted := root / "etc/ssl/certs").mkdir(parents=True, exist_ok=True)
    for name, file in (("bundled", "ca-certificates.crt"), ("hashed", "own.pem"), ("unknown", None)):
        authority = make_authority(folder / name, name=name)
        server = issue(folder / name, "server", hosts=("localhost",), days=30)
        (root / f"{name}.pem").write_bytes(server.certificate.read_bytes() + server.key.read_bytes())
        if file:
            shutil.copy(authority, trusted / file)
    link = run("openssl", "x509", "-hash", "-noout", "-in", trusted / "own.pem")
    (trusted / f"{link}.0").symlink_to("own.pem")


@pytest.mark.parametrize("debian", CODENAMES)
@pytest.mark.parametrize(("architecture", "machine"), [("amd64", "x86_64"), ("arm64", "aarch64")])
def test_it_has_the_pinned_versions_and_uses_the_systems_tls_policy_and_time_zones(
    tmp_path, debian, architecture, machine
):
    root = tmp_path / "root"
    run("cp", "--archive", unpacked_root(debian, architecture, sorted(interpreter.DEBIAN_PACKAGES)), root)
    for name in ("lib", "lib64"):  # a package that is not installed here merges these into /usr
        if not (root / name).exists():
            (root / name).symlink_to(f"usr/{name}")
    shutil.copy(require_peer(f"qemu-{machine}-static"), root / "qemu")
    add_certificates(root, tmp_path)
    (root / "etc/ssl/openssl.cnf").write_text(OPENSSL_POLICY)
    home = interpreter.lay_out(architecture, root, PREFIX)

    python = ["env", "--ignore-environment", shutil.which("chroot"), root, "/qemu", f"{PREFIX}/bin/python"]
    versions = {pin.name: pin.version for pin in interpreter.pins(architecture)}
    expected = {"machine": machine, "trusted": ["bundled", "hashed"], "versions": versions}
    expected |= {"ciphers": ["TLS_CHACHA20_POLY1305_SHA256"], "has_legacy_provider": True}
    assert json.loads(run(*python, "-Bc", PROGRAM)) == expected

    records = [json.loads(file.read_text()) for file in home.glob("conda-meta/*.json")]
    assert {record["name"]: record["version"] for record in records} == versions
    files = [file for file in home.rglob("*") if file.is_file(follow_symlinks=False)]
    assert [file for file in files if b"_placehold_" in file.read_bytes()] == []
    assert sum(file.stat().st_size for file in files) < 36e6


def test_each_package_brings_its_licence():
    text = interpreter.licences("arm64")
    for words in ("PYTHON SOFTWARE FOUNDATION LICENSE", "Apache License", "Expat maintainers", "Stefan Krah"):
        assert words in text
