"""Gives each test file a folder for packages, with a signing key of its own."""

import pytest

from tests.machines.lab import DEBIAN
from tests.machines.packages import Packages


def pytest_collection_modifyitems(config, items):
    left_out = [item for item in items if DEBIAN < 13 and item.get_closest_marker("debian_13")]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    with Packages(tmp_path_factory.mktemp("dist")) as packages:
        yield packages
