"""Lets 4,000 TLS sites spread over four bridges, kills one bridge, and starts it again.

Every site has the first bridge as its `uplink`, and no other setting. The gateway has `spread_sites`, and a
`spread_window_s` of a minute. At the end, the run checks that every acknowledged event is in the stream once, in order.
`python -m bench.spread --sites 400` runs it with fewer sites.
"""

import argparse
import tempfile
import time
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import ExitStack
from pathlib import Path

from bench.fleet.served import ServedFleet
from bench.report import Measurement, Skipped, print_row
from tidegate_wire.uplink.bridge_list import ranked

SITES = 4_000
BRIDGES = 4
WINDOW_S = 60
_LOST = f"bridge-{BRIDGES}"


def run(directory: Path) -> list[Measurement]:
    return list(measure(directory / "spread", SITES))


def measure(directory: Path, size: int) -> Iterator[Measurement]:
    """Yield each row as soon as it is known."""
    with ExitStack() as stack:
        title, options = f"{size:,} sites, {BRIDGES} bridges", ("--spread-sites", "--spread-window-s", str(WINDOW_S))
        fleet = ServedFleet(title, directory, size, stack, bridges=BRIDGES, bridge_options=options)
        uplinks = fleet.gateway.uplinks
        yield _settle(fleet, uplinks.values(), "settled after the last site's start")
        before = _places(fleet)
        shares = sorted(Counter(before).values())
        yield fleet.row("fullest bridge, to the mean", shares[-1] * BRIDGES / size, "", f"they have {shares} sites")
        fleet.gateway.parts[_LOST].kill()
        others = [uplink for name, uplink in uplinks.items() if name != _LOST]
        yield _settle(fleet, others, "settled after kill -9 of a bridge")
        moved = sum(old != new for old, new in zip(before, _places(fleet), strict=True))
        yield fleet.row("sites that moved", moved, "sites", f"that bridge had {before.count(uplinks[_LOST]):,}")
        fleet.tally.handshakes.clear()
        fleet.gateway.start_bridge(_LOST)
        yield _settle(fleet, uplinks.values(), "settled after its start")
        yield fleet.row("connections opened for that", fleet.tally.handshakes.total(), "handshakes", fleet.setbacks())
        yield fleet.verify()


def _places(fleet: ServedFleet) -> list[str]:
    return [str(edge.bridge) for edge in fleet.edges]


def _settle(fleet: ServedFleet, uplinks: Collection[str], subject: str) -> Measurement:
    own = [ranked(edge.name, uplinks)[0] for edge in fleet.edges]

    def is_settled() -> bool:
        fleet.loop.run_for(0.5)  # Looking at all sites takes CPU time from them.
        return len(fleet.tally.served) == len(own) and _places(fleet) == own

    return fleet.time_until(subject, is_settled, time.monotonic())


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.spread", description="Measure how sites spread.")
    parser.add_argument("--sites", type=int, default=SITES, help="the number of sites")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder in which logs and data are kept")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-spread-") as temporary:
        try:
            for row in measure((arguments.keep or Path(temporary, "run")).absolute(), arguments.sites):
                print_row(row)
        except Skipped as reason:
            parser.exit(1, f"skipped: {reason}\n")


if __name__ == "__main__":
    main()
