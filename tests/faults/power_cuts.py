"""A gateway whose edge has a disk that can lose its power."""

import pytest

from tests.support.gateway import Gateway
from tests.support.power_cut import PowerCutDisks


@pytest.fixture
def site(tmp_path):
    with PowerCutDisks(tmp_path, 1) as disks:
        options, data_dirs = {"edge": ["--disk-free-bytes-min", "0"]}, {"edge": disks.paths[1] / "edge"}
        with Gateway(tmp_path, options=options, data_dirs=data_dirs) as gateway:
            yield gateway, disks


def cut_power(gateway, disks):
    gateway.kill("edge")
    disks.cut()
    disks.power_on()
