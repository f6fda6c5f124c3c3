"""The Compose profile `grafana`, with Debian's Prometheus. In Grafana's place, a script prints the password it gets."""

import json
import time
from pathlib import Path

import psycopg
import pytest
import yaml

from tests.containers.engine import DEADLINE_S, NAMES
from tests.containers.images import ROOT
from tests.sinks.dashboard import QUERIES, ask
from tests.support.peers import require_peer
from tests.support.postgres import query
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(1200)

FOLDER = "/var/lib/tidegate-grafana"


def add_images(engine, services):
    program = require_peer("prometheus")
    script = f"""
        install -D {program} bin/prometheus
        cp -L --parents $(ldd {program} | grep -o '/[^ ]*') .
        install -d -o 65534 prometheus
        buildah config --user=65534 --entrypoint='["/bin/prometheus"]' "$container"
    """
    engine.change_image("scratch", services["prometheus"]["image"], script)
    script = """
        echo 'echo "$GF_SECURITY_ADMIN_PASSWORD"; cat "$GF_PATHS_PROVISIONING"/datasources/*' >run.sh
        chmod +x run.sh
    """
    engine.change_image("tidegate-postgres", services["grafana"]["image"], script)


def check_role(engine, source):
    host, port = source["url"].split(":")
    login = f"{source['user']}:{source['secureJsonData']['password']}"
    dsn = f"postgresql://{login}@{address_of(engine, host)}:{port}/{source['jsonData']['database']}"
    with engine.inside():
        for name in QUERIES.keys() - {"datasource", "table", "silence"}:
            ask(dsn, name, site=["61"], device=["61"], sensor=["61"])
        writable = """SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace
            AND has_table_privilege(oid, 'INSERT, UPDATE, DELETE, TRUNCATE, TRIGGER')"""
        assert query(dsn, writable) == []
        for statement in ("DELETE FROM readings", "DROP VIEW readings_current", "CREATE TABLE mine ()"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                query(dsn, statement)


def address_of(engine, service):
    return engine.inspect(f"tidegate-{service}-1")["NetworkSettings"]["Networks"]["tidegate_default"]["IPAddress"]


def test_grafana_gets_lasting_passwords_a_role_that_only_reads_and_the_metrics_of_all_services(engine):
    variables = {"COMPOSE_PROJECT_NAME": "tidegate", "TIDEGATE_HOST": NAMES[0]}
    engine.docker("volume", "create", "tidegate_backups")

    def compose(*words, **options):
        command = ("docker", "compose", f"--file={ROOT}/deploy/compose/compose.yaml", "--profile=grafana")
        return engine.run(*command, *words, env=variables, **options)

    def start_grafana():
        return compose("run", "--rm", "--no-deps", "-T", "--interactive=false", "grafana", check=False)

    def scraped():
        url = f"http://{address_of(engine, 'prometheus')}:9090/api/v1/query?query=up==1"
        answer = engine.run(require_peer("curl"), "-sf", "--noproxy", "*", url, check=False).stdout
        return answer and {one["metric"]["job"] for one in json.loads(answer)["data"]["result"]}

    services = yaml.safe_load(compose("config").stdout)["services"]
    grafana = services["grafana"]
    assert [one["host_ip"] for one in grafana["ports"]] == ["127.0.0.1"]
    for name in ("grafana", "prometheus"):
        mounts = {one["source"]: one.get("read_only", False) for one in services[name]["volumes"]}
        assert mounts == {name: False, "grafana-setup": True}
    add_images(engine, services)
    compose("up", "--detach", *services.keys() - {"grafana"})

    given = start_grafana().stdout
    password, sources = given.split("\n", 1)
    assert len(password) == 32
    assert compose("exec", "admin", "cat", f"{FOLDER}/admin.password").stdout.strip() == password
    _, readings = yaml.safe_load(sources)["datasources"]
    check_role(engine, readings)
    volume = Path(engine.docker("volume", "inspect", "--format={{.Mountpoint}}", "tidegate_grafana-setup"))
    engine.run(require_peer("promtool"), "check", "config", volume / "prometheus/prometheus.yml")
    public = {one.name for one in volume.rglob("*.*") if one.stat().st_mode & 0o077}
    assert public == {"prometheus.yml", "alerts.yml"}

    lose = f"rm -r {FOLDER}/*; psql -U postgres sensors -c 'DROP OWNED BY tidegate_grafana; DROP ROLE tidegate_grafana'"
    compose("exec", "admin", "sh", "-ec", lose)
    refused = start_grafana()
    assert (refused.stdout, "the setup has not written it yet" in refused.stderr) == ("", True)
    compose("exec", "admin", "tidegate", "server", "setup")
    assert start_grafana().stdout == given
    check_role(engine, readings)
    assert {one.name for one in volume.glob("dashboards/*")} == {"tidegate.json", "readings.json"}

    jobs = {f"tidegate-{name}" for name in ("core", "bridge", "sink", "alarms")}
    wait_until(lambda: scraped() == jobs or time.sleep(1), DEADLINE_S, "Prometheus scrapes all services")
