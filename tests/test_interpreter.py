"""How the carried Python is pinned and downloaded. tests/machines/test_carried_python.py runs it."""

import hashlib
import json
import threading
from compression import zstd
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.support.carried_python import interpreter

CONTENT = b"a conda package" * 100
NEEDS = ["openssl >=3.5.9,<4.0a0", "libexpat >=2.8.5,<3.0a0", "libmpdec >=4.0.0,<5.0a0", "tzdata"]


class Channel(BaseHTTPRequestHandler):
    """Answers each request with the server's next answer: a status, the announced length, and the body."""

    def do_GET(self):
        status, length, body = self.server.answers.pop(0)
        self.send_response(status)
        self.send_header("Content-Length", str(length))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def channel():
    with HTTPServer(("127.0.0.1", 0), Channel) as server:
        server.answers, server.url = [], f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def whole(body):
    return 200, len(body), body


def pin_at(channel):
    return interpreter.Pin.parse(f"{channel.url}/openssl-3.6.5-h1_0.conda#{hashlib.sha256(CONTENT).hexdigest()}")


def index(*names):
    builds = {}
    for name in names:
        _, version, build = name.split("-")
        number = int(build.split("_")[1])
        builds[f"{name}.conda"] = {"version": version, "build_number": number, "depends": NEEDS, "sha256": "0" * 64}
    return builds


def test_both_architectures_have_the_same_versions():
    amd64, arm64 = ({pin.name: pin.version for pin in interpreter.pins(one)} for one in ("amd64", "arm64"))
    assert amd64 == arm64
    assert list(amd64) == ["python", "openssl", "libexpat", "libmpdec"]
    assert amd64["python"].startswith(f"{interpreter.VERSION}.")


def test_the_fingerprint_changes_with_a_checksum_of_its_own_architecture(tmp_path, monkeypatch):
    before = {one: interpreter.fingerprint(one) for one in ("amd64", "arm64")}
    (lock := tmp_path / "lock").write_text(
        interpreter.LOCK.read_text().replace(interpreter.pins("arm64")[1].sha256, "0" * 64)
    )
    monkeypatch.setattr(interpreter, "LOCK", lock)
    assert [one for one in before if interpreter.fingerprint(one) != before[one]] == ["arm64"]


def test_a_package_is_downloaded_once_and_again_if_its_copy_is_damaged(channel, tmp_path):
    channel.answers += [whole(CONTENT)] * 2
    for _ in range(2):
        assert interpreter.fetch(pin_at(channel), tmp_path) == CONTENT
    assert len(channel.answers) == 1
    (cached,) = tmp_path.iterdir()
    cached.write_bytes(CONTENT[:-1])
    assert interpreter.fetch(pin_at(channel), tmp_path) == cached.read_bytes() == CONTENT


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        ((404, 0, b""), r"can't download http://\S+openssl\S+: HTTP Error 404"),
        ((200, len(CONTENT), CONTENT[:100]), r"can't download .*1400 more expected.*try again"),
        (whole(b"a proxy's login page"), r"has the SHA-256 \w{64}, but interpreter.lock pins \w{64}"),
    ],
    ids=["missing", "truncated", "replaced"],
)
def test_a_failed_download_is_explained_and_leaves_nothing(channel, tmp_path, answer, message):
    channel.answers.append(answer)
    with pytest.raises(interpreter.InterpreterError, match=message):
        interpreter.fetch(pin_at(channel), tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_line_of_the_lock_needs_a_checksum():
    with pytest.raises(interpreter.InterpreterError, match="not URL#SHA256"):
        interpreter.Pin.parse(interpreter.pins("amd64")[0].url)


@pytest.mark.parametrize("prefix", ["opt/python", "/opt/it's", "/"])
def test_a_prefix_that_would_break_the_interpreter_is_refused(tmp_path, prefix):
    with pytest.raises(interpreter.InterpreterError, match="absolute path"):
        interpreter.lay_out("amd64", tmp_path, prefix)


def test_the_lock_moves_to_the_newest_builds_that_fit_together(channel, tmp_path, monkeypatch):
    chosen = ["python-3.15.10-ha_101_cp315", "openssl-3.10.0-ha_0", "libexpat-2.8.5-ha_0", "libmpdec-4.0.0-ha_2"]
    older = ["python-3.15.9-ha_102_cp315", "python-3.15.10-hb_100_cp315", "openssl-3.9.0-ha_3", "libmpdec-4.0.0-hb_1"]
    unfit = ["python-3.16.0-ha_100_cp316", "python-3.15.11rc1-ha_100_cp315", "python-3.15.11-ha_0_cp315t"]
    builds = index(*older, *chosen, *unfit, "python-3.15.11-ha_0_debug_cp315", "openssl-4.0.0-ha_0")
    answer = whole(zstd.compress(json.dumps({"packages.conda": builds}).encode()))
    monkeypatch.setattr(interpreter, "_CHANNEL", channel.url)
    monkeypatch.setattr(interpreter, "LOCK", tmp_path / "lock")

    channel.answers += [answer, (503, 0, b"")]
    with pytest.raises(interpreter.InterpreterError, match="503"):
        interpreter.update_lock()
    assert not interpreter.LOCK.exists()

    channel.answers += [answer, answer]
    interpreter.update_lock()
    expected = [f"{channel.url}/linux-aarch64/{name}.conda" for name in chosen]
    assert [pin.url for pin in interpreter.pins("arm64")] == expected


def test_a_library_that_is_too_old_for_the_newest_python_is_an_error():
    with pytest.raises(interpreter.InterpreterError, match="no suitable build of openssl"):
        interpreter.newest(index("python-3.15.1-ha_100_cp315", "openssl-3.5.8-ha_0"))
