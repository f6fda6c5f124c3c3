"""Every command that reads a CSV file refuses an unknown encoding, and reads the file once it is named."""

import pytest

from tests.support.server import Machine


@pytest.mark.slow
def test_a_list_from_polish_excel_needs_its_encoding(tmp_path):
    def read(text, *words, encoding="cp1250"):
        (file := tmp_path / "list.csv").write_bytes(text.encode(encoding))
        refused = server.run(*words, file)
        assert (refused.returncode, ":2: is not UTF-8" in refused.stderr) == (2, True)
        assert "--encoding" in refused.stderr
        server.must(*words, file, "--encoding", encoding)

    with Machine(tmp_path / "server") as server:
        server.must(*server.server_install())
        read("site;city\r\na;Łódź\r\n", "site", "add", "--from")
        read("site;city\r\nb;大阪\r\n", "site", "add", "--from", encoding="iso-2022-jp")
        sites = server.must("site", "list").stdout
        assert ("city=Łódź" in sites, "city=大阪" in sites) == (True, True)
        devices = "site;device;password;deny\r\na;pump;Zażółć-gęślą;piec/łuk/#\r\n"
        read(devices, "device", "issue")
        read(devices, "device", "add", "--wait", "0", "--from")
        assert "piec/łuk/#" in server.must("device", "list", "a").stdout
