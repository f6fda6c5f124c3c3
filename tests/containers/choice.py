"""Chooses the engine on which the tests run."""

import os

from tests.containers.docker_engine import DockerEngine
from tests.containers.engine import Engine


def chosen_engine(images, **others):
    kind = {"podman": Engine, "docker": DockerEngine}[os.environ.get("TIDEGATE_TEST_ENGINE") or "podman"]
    return kind(images, **others)
