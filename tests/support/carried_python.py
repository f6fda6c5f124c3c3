"""Imports packaging/interpreter.py, which is in no Python package."""

import importlib.util
from pathlib import Path

_spec = importlib.util.spec_from_file_location("interpreter", Path(__file__).parents[2] / "packaging/interpreter.py")
interpreter = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(interpreter)
