"""Follows docs/install/containers.md in real containers, while a device keeps publishing."""

import json
import re
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from tests.containers.engine import ADDRESS, DEADLINE_S
from tests.containers.user import User, commands, start
from tests.support.peers import require_peer
from tests.support.waiting import wait_until
from tidegate_admin.recovery.backup.last import LastBackup

pytestmark = pytest.mark.timeout(1800)

BRIDGE_PORTS = ("18885", "18886")


@pytest.fixture
def user(engine, tmp_path):
    with ExitStack() as stack:
        yield (one := User(engine, tmp_path, stack))
        print(one.type("docker compose logs --tail 40 || true", "docker logs --tail 20 edge", check=False))  # noqa: T201


def check_confinement(user):
    assert user.published_ports() == user.open_ports(ADDRESS) == user.open_ports("127.0.0.1") == {"443"}
    for name in user.engine.docker("ps", "--format={{.Names}}").split():
        found = user.engine.inspect(name)
        assert (found["Config"]["User"], found["HostConfig"]["ReadonlyRootfs"]) == ("1883:1883", True)
    user.check_bridge_lacks_keys()
    assert "all services mount" in user.admin("tidegate server backup /var/lib/tidegate/backups", check=False)


def check_outer_ports(user):
    said = user.type(*commands("Run commands"), "docker compose logs admin")
    assert "1 of 1 online" in said
    assert not re.search("sudo|systemctl|journalctl", said)
    assert "gw.example.com:19097" in (user.folder / "dashboards.properties").read_text()
    assert "-18.5" in user.type(f"{require_peer('kcat')} -F dashboards.properties -C -t events -e")
    laptop = f"XDG_CONFIG_HOME={user.folder} tidegate"
    user.admin(f"tidegate context export | {laptop} context import")
    assert "events" in user.type(f"{laptop} stream list")


def check_bridges(user, *names):
    def states():
        rows = map(json.loads, user.admin("tidegate version --all --json 2>/dev/null").splitlines())
        return {row["name"]: row["state"] for row in rows if row["part"] == "bridge"}

    wait_until(states, DEADLINE_S, str(names), every_s=1, holds=dict.fromkeys(names, "online").__eq__)
    assert user.open_ports(ADDRESS, BRIDGE_PORTS) == set(BRIDGE_PORTS[: len(names) - 1])


def check_site_moves(user):
    """The hash of this site's name chooses the second bridge."""
    user.admin("tidegate server install --set bridge.spread_window_s=1")
    moved = re.compile(rf'(?m)^(?=.*"uplink.connected").*:{BRIDGE_PORTS[0]}"')
    wait_until(lambda: moved.search(user.engine.logs("edge")), DEADLINE_S, "the site moves", every_s=1)
    user.check_readings()
    check_bridges(user, "bridge-1", "bridge-1.2", "bridge-1.3")


def check_health_of_further_bridges(user):
    container = f"{user.project}-bridge-1"
    check = ("docker", "exec", container, "python", "-IS", "/opt/healthcheck.py", "/dev/shm/ready.json")
    pid = re.findall(r'"name": "bridge-1.3".*"pid": (\d+)', user.engine.logs(container))[-1]
    user.engine.docker("exec", container, "sh", "-c", f"kill -STOP {pid}")
    assert "not serving" in user.engine.run(*check, check=False).stderr
    user.engine.docker("exec", container, "sh", "-c", f"kill -KILL {pid}")
    wait_until(lambda: not user.engine.run(*check, check=False).returncode, DEADLINE_S, "it is healthy", every_s=1)


def check_failed_setup(user):
    refusal = user.admin("tidegate server setup --notify htp://s3cret@ops", check=False)
    status = " ".join(user.admin("tidegate status").split())
    assert "last setup failed: sites can connect, but setting up alarms failed: the URL for alarms" in status
    assert "s3cret" not in refusal + status


def let_a_night_pass(user):
    volume = user.engine.docker("volume", "inspect", "--format={{.Mountpoint}}", f"{user.project}_gateway")
    last = LastBackup.read(etc := Path(volume, "etc/tidegate"))
    replace(last, daily_time_ms=last.daily_time_ms - 24 * 3_600_000).write(etc)


def check_doctor_and_drill(user):
    found = user.admin("tidegate doctor bridge")
    assert ("running bridge: is ready" in found, "admits edges" in found, ": free" in found) == (True, True, False)
    assert "running bridge-1.3: is ready" in found
    found = user.type("docker compose exec core tidegate doctor core")
    assert ("tidegate-core listens on it" in found, "/backups" in found) == (True, False), found
    refusal = user.admin("tidegate server restore /backups --drill", check=False)
    assert "has a network" in refusal
    said = user.type(re.search("hint: run `(.*)`", refusal)[1])
    assert ("ready for 1 site" in said, "has continued in the restored database" in said) == (True, True), said


def check_lost_database(user):
    """The other containers keep running, so the sink meets the empty server before `admin` does."""
    user.type("docker compose rm --stop --force postgres", f"docker volume rm {user.project}_postgres")
    user.type("docker compose up --wait --no-recreate")

    def is_restored():
        log = user.type("sleep 1; docker compose logs admin")
        return "is ready; sites connect" in log.partition("the database sensors is as it was")[2]

    wait_until(is_restored, DEADLINE_S, "the database is restored")
    assert user.sql("TABLE notes") == "only the dump has this"
    user.check_readings()


def test_a_gateway_keeps_every_reading_through_its_whole_life(user, record_property):
    start(user)
    with user.publishing():
        user.check_alarm("freezers/2")
        check_confinement(user)
        check_bridges(user, "bridge-1")
        check_failed_setup(user)

        user.type("docker compose kill", "docker compose down", "docker kill edge", "docker rm edge")
        user.type(commands("Open the Kafka ports")[0], f"echo TIDEGATE_BRIDGE_PORTS={'-'.join(BRIDGE_PORTS)} >> .env")
        user.type(commands("Start the gateway")[-1], *commands("Keep the backups on another disk"))
        user.check_readings()
        check_outer_ports(user)
        check_bridges(user, "bridge-1", "bridge-1.2", "bridge-1.3")
        check_site_moves(user)
        check_health_of_further_bridges(user)
        assert "setup failed" not in user.admin("tidegate status")

        user.engine.newer_image("tidegate-server", "9.0.0")
        user.type(*commands("Upgrade"))
        user.sql("CREATE TABLE notes AS SELECT 'only the dump has this'")
        let_a_night_pass(user)
        assert re.search(r"bridge-1.* 9\.0\.0", user.admin("tidegate version --all"))
        user.check_readings()
        check_doctor_and_drill(user)
        dumped = "includes the PostgreSQL database sensors"
        wait_until(lambda: dumped in user.type("sleep 1; docker compose logs admin"), DEADLINE_S, "the nightly backup")
        check_lost_database(user)

        assert "The old CA is retired" in user.type(*commands("Replace the CA"))
        user.check_readings()  # the backup lacks some of these, and is from before the new CA
        user.check_bridge_lacks_keys()

        user.type("docker compose kill", "docker compose down --volumes", f"sed -i s/-{BRIDGE_PORTS[1]}$// .env")
        assert "gw.example.com is restored" in user.type(*commands("Restore"))
        user.check_readings()
        assert user.sql("TABLE notes") == "only the dump has this"
        user.check_alarm("freezers/3")
        check_bridges(user, "bridge-1", "bridge-1.2")
        user.check_bridge_lacks_keys()
    record_property("readings", len(user.acknowledged))


def test_a_gateway_whose_backups_lack_the_cas_key_waits_for_that_key(user):
    user.type(*commands("Start the gateway")[:-1])
    user.admin("tidegate server backup /backups --without-ca-key --daily --keep 1")
    assert "The old CA is retired" in user.type(*commands("Replace the CA"))  # so only the change set can be opened
    user.check_bridge_lacks_keys()
    user.type("docker compose exec -T admin cat /var/lib/tidegate-ca/pki/authority.key > authority.key")
    user.type("docker compose kill", "docker compose down --volumes")
    start_again, *restore = commands("Give a restore the CA's key")
    user.type(start_again)
    wait_until(lambda: "--ca-key FILE" in user.type("docker compose logs admin"), DEADLINE_S, "it asks", every_s=2)
    assert "gw.example.com is restored" in user.type(restore[0], f"{restore[1]} --wait 0")
    user.type("docker compose up --wait")
    assert "tidegate edge join" in user.admin("tidegate site add plant-2")
    user.check_bridge_lacks_keys()
