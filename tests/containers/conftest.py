import os
from pathlib import Path

import pytest

from tests.containers.choice import chosen_engine
from tests.containers.images import VARIABLE, build_once
from tests.support.peers import require_peer


@pytest.fixture(scope="session")
def images(run_folder):
    """The folder of the images, which one worker builds for all."""
    if os.geteuid():
        pytest.skip("building and running images needs root")
    require_peer("podman")
    folder = Path(os.environ.get(VARIABLE) or run_folder / "images").absolute()
    build_once(folder)
    return folder


@pytest.fixture
def engine(images):
    with chosen_engine(images) as started:
        yield started
