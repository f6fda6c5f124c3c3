"""Runs the alarm engine of an earlier release."""

import json
import os
import subprocess
import sys

from tests.alarms.rig import at
from tests.support.commits import V0_6_0

RUN_AS_RELEASED = """
import json, sys
from tidegate import Event
from tidegate_alarms.engine import Engine
from SNAPSHOT_MODULE import SNAPSHOT_FORMAT, Snapshot
from tidegate_alarms.rules import Rule

rules, saved, events, now_ms = json.load(sys.stdin)
engine = Engine([Rule.model_validate(one) for one in rules], forget_after_ms=10**10, series_max=1000)
engine.load(SNAPSHOT_FORMAT.validate_json(saved).sites)
engine.take([Event.of(**one) for one in events], now_ms)
engine.advance("shop", now_ms)
ids = sorted(alarm.id for one in engine.series() for alarm in one.raised())
json.dump([ids, SNAPSHOT_FORMAT.dump_json(Snapshot(1, "", [], engine.state())).decode()], sys.stdout)
"""


def run_as(release, rig, events):
    """Return the ids of a release's open alarms after the rig's snapshot and these events, and its own snapshot."""
    given = json.dumps([rig.rules, rig.save().decode(), events, at(60)])
    environment = os.environ | {"PYTHONPATH": release.python_path()}
    module = "tidegate_alarms.snapshot" if release >= V0_6_0 else "tidegate_alarms.evaluation"
    command = [sys.executable, "-c", RUN_AS_RELEASED.replace("SNAPSHOT_MODULE", module)]
    return json.loads(subprocess.check_output(command, input=given, env=environment, text=True))
