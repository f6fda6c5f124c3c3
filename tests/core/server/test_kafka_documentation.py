"""docs/reference/kafka-clients.md names the APIs that are served, and the tools that tests run."""

import re
from pathlib import Path

from tests.support.apache_kafka import POM, TOOLS
from tests.support.markdown import manual
from tidegate_core.protocol.versions import VERSIONS, Api

ROOT = Path(__file__).parents[3]
PAGE = manual("reference/kafka-clients")
TESTS = "".join(
    (ROOT / "tests" / "interop" / name).read_text(encoding="utf-8")
    for name in ("test_apache_kafka_tools.py", "test_kafka_acls.py", "test_consumer_protocol.py")
)


def test_every_api_is_listed_with_its_versions() -> None:
    listed = re.findall(r"^\| (\w+) \| (\d+) \| (\d+)-(\d+) \|$", PAGE, re.MULTILINE)
    served = {
        (Api(key).name.replace("_", "").lower(), key, versions.lowest, versions.highest)
        for key, versions in VERSIONS.items()
    }
    assert {(name.lower(), int(key), int(lowest), int(highest)) for name, key, lowest, highest in listed} == served
    assert len(listed) == len(served)


def test_the_tools_that_are_said_to_be_tested_are() -> None:
    listed = re.findall(r"`(kafka-[a-z-]+)`", PAGE)
    run = {tool for tool in TOOLS if f'"{tool}"' in TESTS}
    assert set(listed) == run - {"client-compatibility-test"}


def test_the_version_of_apache_kafka_is_the_one_that_is_run() -> None:
    (version,) = re.findall(r"<kafka.version>(.+)</kafka.version>", POM.read_text(encoding="utf-8"))
    assert set(re.findall(r"Apache Kafka (\d+\.\d+\.\d+)", PAGE)) == {version}
