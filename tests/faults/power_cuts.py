"""A gateway whose edge has a disk that can lose its power."""

from __future__ import annotations

import pytest

from tests.support.gateway import Gateway, Wiring
from tests.support.power_cut import PowerCutDisks


@pytest.fixture
def site(tmp_path):
    with PowerCutDisks(tmp_path, 1) as disks:
        wiring = Wiring(options={"edge": ["--disk-free-bytes-min", "0"]}, data_dirs={"edge": disks.paths[1] / "edge"})
        with Gateway(tmp_path, wiring) as gateway:
            yield gateway, disks


def cut_power(gateway, disks):
    gateway.kill("edge")
    disks.cut()
    disks.power_on()
