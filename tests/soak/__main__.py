"""`python -m tests.soak --minutes N` runs the soak test, and `--judge FILE` judges the samples of a run again."""

# ruff: noqa: T201

import argparse
import json
import signal
import sys
import time
import traceback
from contextlib import nullcontext
from pathlib import Path

from tests.soak.churn import Churn
from tests.soak.gateway import SoakGateway
from tests.soak.sampling import InternalStreams, measure_service
from tests.soak.verdict import NO_CORE, NO_DATABASE, PHASES, STEADY, judge

MINUTES_MIN = 5
SAMPLES = 200


def soak(gateway, minutes):
    """Yield the run's records. A service that exits ends the run."""
    churn, streams, began_s = Churn(gateway), InternalStreams(gateway.server), time.monotonic()
    outages = {NO_CORE: gateway.without_core, NO_DATABASE: gateway.without_database}
    for phase, percent in PHASES:
        print(f"{time.strftime('%X')} {phase}, for {minutes * percent / 100:.1f} minutes", flush=True)
        with outages.get(phase, nullcontext)():
            due_s = time.monotonic()
            for _ in range(SAMPLES * percent // 100):
                due_s += 60 * minutes / SAMPLES
                while time.monotonic() < due_s:
                    churn.step()
                    time.sleep(0.2)
                services = {name: measure_service(*where) for name, where in gateway.running.items()}
                if exited := [name for name, measures in services.items() if measures is None]:
                    yield from ({"problem": f"{name} ({phase}): it has exited."} for name in exited)
                    return
                del services["edge restarting"]  # its processes live too briefly to show a trend
                sample = {"time_s": time.monotonic() - began_s, "phase": phase, "services": services}
                yield sample | {"streams": streams.measure() if phase == STEADY else {}}
    if not any(alarm["rule"] == "too warm" for alarm in gateway.hook.records()):
        yield {"problem": "No freezer's alarm has reached the webhook."}
    if not any(gateway.archive.rglob("*.parquet")):
        yield {"problem": "The Parquet sink has written no file."}
    yield {"readings": churn.count_readings()}


def run(minutes):
    """Return the file with the records."""
    folder = Path(__file__).parents[2] / "build/soak" / time.strftime("%Y%m%d-%H%M%S")
    folder.mkdir(parents=True)
    print(f"The samples and the services' logs are in {folder}.", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with SoakGateway(folder) as gateway, (path := folder / "samples.jsonl").open("w") as file:
        gateway.set_up()
        try:
            for record in soak(gateway, minutes):
                print(json.dumps(record), file=file, flush=True)
        except Exception, KeyboardInterrupt:  # the samples so far still get their table
            traceback.print_exc()
    return path


def main(arguments):
    parser = argparse.ArgumentParser(prog="python -m tests.soak")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--judge", type=Path, metavar="FILE", help="the samples.jsonl of an earlier run")
    options = parser.parse_args(arguments)
    if options.minutes < MINUTES_MIN:
        parser.error(f"a run needs at least {MINUTES_MIN} minutes to tell growth from a warm-up")
    if options.judge and not options.judge.is_file():
        parser.error(f"{options.judge} is not a file; each run has a samples.jsonl below build/soak/")
    path = options.judge or run(options.minutes)
    table, problems = judge([json.loads(line) for line in path.read_text().splitlines()])
    print("", *table, "", *problems, f"The soak test has {'failed' if problems else 'passed'}.", sep="\n")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
