"""Converts a mosquitto configuration into an edge's settings.

conf_file.py   reads mosquitto.conf and its include_dir into lines, and parses their values
directives.py  what is reported about the directives that are not carried over
structure.py   assigns each line to its listener, as mosquitto does
listeners.py   converts one listener and its access rules, or leaves it out
addresses.py   finds the addresses that a listener has on this machine
limits.py      converts limits, and reports those that only an edge has
bridges.py     converts the topics of bridges into `forward`
validation.py  checks the result as the start of an edge would
report.py      collects errors, warnings and notes
converter.py   runs these steps and writes the TOML
"""
