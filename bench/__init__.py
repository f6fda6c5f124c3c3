"""Measures Tidegate's real processes, and other projects' programs on the same machine in the same run.

`python -m bench` runs all of them, `python -m bench puback latency` only some; each prints its rows and writes
`bench/results/NAME.json` with the machine's facts beside the numbers. docs/reference/measurements.md is a
summary of them. A peer that is not installed (nats-server) is left out.
"""
