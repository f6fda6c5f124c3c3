"""Answers `tidegate site doctor` and `tidegate site logs`, which reach the edge over its uplink."""
