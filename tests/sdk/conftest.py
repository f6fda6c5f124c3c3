"""A core for the tests of the SDK: the real one, in its own process."""

from collections.abc import Iterator

import pytest

from tests.sdk.streams import Core
from tests.support.processes import TidegatePart
from tidegate_devtools.local import topology


@pytest.fixture(scope="module")
def core(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Core]:
    directory = tmp_path_factory.mktemp("core")
    arguments = topology.core_node(1, "127.0.0.1:0", directory / "data")
    arguments += ["--group-initial-delay-ms", "0", "--group-session-timeout-ms-min", "1000"]
    arguments += ["--group-consumer-heartbeat-interval-ms", "500"]
    with TidegatePart([*arguments, "--log-level", "warning"], directory) as part:
        yield Core(part.wait_ready()["listen"])
        assert part.terminate() == 0, part.output()
