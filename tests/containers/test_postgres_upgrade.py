"""Follows docs/operate/upgrade-postgres.md with images on Debian 12 and 13, while a device keeps publishing."""

from contextlib import ExitStack

import pytest

from tests.containers.choice import chosen_engine
from tests.containers.engine import DEADLINE_S
from tests.containers.images import build_once
from tests.containers.user import User, start
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import manual, programs_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(3600)


def follow(user, heading):
    for block in programs_of(manual("operate/upgrade-postgres", heading), "console"):
        for step in steps_of(block):
            if step.command.startswith("make "):
                assert "debian:trixie" in step.command
                user.engine.make_images("trixie", ["server", "postgres"])
            elif " logs " in step.command:
                wait_for_output(user, step)
            else:
                printed = user.type(step.command)
                assert is_quoted(step.quoted, printed), f"{step}\n{printed}"


def wait_for_output(user, step):
    def is_there(printed):
        return is_quoted(step.quoted, printed)

    wait_until(lambda: user.type(step.command), 2 * DEADLINE_S, str(step), every_s=2, holds=is_there)


def in_volume(user, script):
    user.type(f"docker compose exec postgres sh -ec 'cd /var/lib/postgresql; {script}'")


def check_database(user, major):
    user.engine.wait_until_healthy(f"{user.project}-postgres-1")
    user.check_readings()
    assert user.sql("SHOW server_version").startswith(f"{major}.")
    assert user.sql("SET ROLE inspector; TABLE notes").endswith("no stream has this")


def test_no_row_is_lost_on_the_way_to_the_next_major_version_or_back(images, tmp_path):
    build_once(images / "trixie", "trixie", ["server", "postgres"])
    with chosen_engine(images, trixie=images / "trixie") as engine, ExitStack() as stack:
        start(user := User(engine, tmp_path, stack))
        user.sql("CREATE TABLE notes AS SELECT 'no stream has this'; CREATE ROLE inspector")
        user.sql("GRANT SELECT ON notes TO inspector")
        with user.publishing():
            check_database(user, 15)
            follow(user, "Build the new images")
            follow(user, "Make a backup")
            check_database(user, 15)  # the dump lacks the newest of these rows
            follow(user, "Start the new version")
            check_database(user, 17)

            in_volume(user, "mv data-15 kept; mkdir data-15")  # so that one upgrade can have both of the page's endings
            follow(user, "Delete the old data")
            in_volume(user, "[ ! -e data-15 ]; mv kept data-15")
            follow(user, "Go back to the old version")
            check_database(user, 15)
