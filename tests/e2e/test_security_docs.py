"""Sets up TLS and ACLs by hand, types the manual's section on password files, and checks the output."""

import json
from pathlib import Path

import pytest

from tests.support.machines import Machines, Step
from tests.support.markdown import manual, programs_of
from tests.support.peers import require_peer
from tidegate_wire.records import RecordBatchBuilder

ROOT = Path(__file__).parents[2]
PAGES = Path(__file__).parent / "pages"


def recover_a_diverged_record(machines: Machines) -> None:
    batch = RecordBatchBuilder()
    batch.append(1_000, b"boiler", b"diverged")
    (machines.home("") / "FILE.diverged").write_bytes(batch.build())
    (program,) = programs_of(manual("operate/rolled-back-node", "Recover diverged records"))
    machines.write(
        "", "/tmp/recover.py", program.replace("gw.example.com", "10.0.0.1").replace("/etc/tidegate/tls", "pki")
    )
    machines.run(Step("", "python3 /tmp/recover.py", ()))
    read = (
        "kcat -b 10.0.0.1:9092 -t events -C -e -q -X security.protocol=ssl -X ssl.ca.location=pki/authority.crt "
        "-X ssl.certificate.location=pki/admin.crt -X ssl.key.location=pki/admin.key"
    )
    machines.run(Step("", read, ("diverged",)))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_what_the_page_shows_is_what_happens(tmp_path: Path) -> None:
    for program in ("mosquitto_pub", "kcat"):
        require_peer(program)
    with Machines(tmp_path) as machines:
        for text in (
            manual("install/by-hand", "Turn on TLS"),
            (PAGES / "manual-tls.md").read_text(encoding="utf-8"),
            manual("sites/password-files"),
            (PAGES / "manual-access.md").read_text(encoding="utf-8"),
        ):
            machines.follow(text.replace("127.0.0.1", "10.0.1.7"))  # the site's loopback is an address like the others
        recover_a_diverged_record(machines)
        lines = machines.service("core-1", "tidegate-core").output().splitlines()
        refused = {json.loads(line)["principal"] for line in lines if "access_refused" in line}
        assert refused == {"User:plant-7"}, "the page gives the monitor and the group what they need"


def test_reasons_that_the_page_explains_are_those_that_are_logged() -> None:
    files = (
        "runtime/tidegate_runtime/tls/identity.py",
        "broker/tidegate_broker/connections/publisher.py",
        "edge/tidegate_edge/devices/access.py",
        "edge/tidegate_edge/devices/open_listeners.py",
        "bridge/tidegate_bridge/uplink/endpoint_transport.py",
    )
    sources = "".join((ROOT / file).read_text(encoding="utf-8") for file in files)
    page = manual("operate/connection-problems")
    rows = page[page.index("| reason in the log |") :].split("\n\n")[0].splitlines()[2:]
    for row in rows:
        reason = row.split("|")[1].strip()
        assert reason.strip(".") in sources, reason
    assert len(rows) >= 5
