"""Tests that dataclasses whose methods are compiled on first use behave like any others."""

import inspect
from dataclasses import FrozenInstanceError, dataclass, field, replace

import pytest

from tidegate_cli.commands.loading import compiled_on_use


def define(*, slots):
    @dataclass(frozen=True, slots=slots, order=True)
    class Reading:
        """With a docstring, or its signature would be looked at to make one."""

        litres: int
        tags: tuple = field(default_factory=tuple, kw_only=True)

    return Reading


@pytest.mark.parametrize("slots", [False, True])
def test_they_behave_as_ever_and_end_with_plain_methods(slots):
    with compiled_on_use(), compiled_on_use():
        late = define(slots=slots)
    usual = define(slots=slots)
    assert inspect.isfunction(vars(usual)["__eq__"])

    class Heir(late):
        def __init__(self):
            super().__init__(3)

    assert Heir().litres == Heir().litres == 3
    assert inspect.signature(late) == inspect.signature(usual)
    assert (repr(late(1)), hash(late(1))) == (repr(usual(1)), hash(usual(1)))
    assert late(1) < late(2) == replace(late(1), litres=2)
    with pytest.raises(FrozenInstanceError):
        late(1).litres = 2
    with pytest.raises(TypeError, match=r"Reading\.__init__"):
        late()
    assert all(inspect.isfunction(vars(late)[name]) for name in ("__init__", "__eq__", "__hash__", "__setattr__"))
