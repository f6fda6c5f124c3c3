"""Points an edge's upgrades at a test's folder."""

REDIRECTION = """
import pathlib
from tidegate_edge.upgrade import installer, progress, remote
home = pathlib.Path(__file__).parent
installer.PROGRAM = installer.SOURCES = home
installer.HOME, installer.STATE, installer.REQUEST = home / "none", home / "state.json", home / "request"
progress.STEADY_S, remote.LOOK_INTERVAL_S = 0, 0.05
"""
