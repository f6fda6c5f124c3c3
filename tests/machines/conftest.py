"""Gives each test file a folder for packages, with a signing key of its own."""

import pytest

from tests.machines.packages import Packages


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    with Packages(tmp_path_factory.mktemp("dist")) as packages:
        yield packages
