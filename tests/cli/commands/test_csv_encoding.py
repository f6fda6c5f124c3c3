"""Every command that reads a CSV file refuses an unknown encoding, and reads the file once it is named."""

import pytest

from tests.support.server import Machine


@pytest.mark.slow
def test_a_list_from_polish_excel_needs_its_encoding(tmp_path):
    def read(text, *words):
        (file := tmp_path / "list.csv").write_bytes(text.encode("cp1250"))
        refused = server.run(*words, file)
        assert (refused.returncode, ":2: is not UTF-8" in refused.stderr) == (2, True)
        assert "--encoding" in refused.stderr
        server.must(*words, file, "--encoding", "cp1250")

    with Machine(tmp_path / "server") as server:
        server.must(*server.server_install())
        read("site;city\r\na;Łódź\r\n", "site", "add", "--from")
        assert "city=Łódź" in server.must("site", "list").stdout
        devices = "site;device;password;deny\r\na;pump;Zażółć-gęślą;piec/łuk/#\r\n"
        read(devices, "site", "devices")
        read(devices, "device", "add", "--wait", "0", "--from")
        assert "piec/łuk/#" in server.must("device", "list", "a").stdout
