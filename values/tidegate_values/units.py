"""Converts between units, exactly. `units.toml` lists them and their spellings, and is loaded on first use."""

import unicodedata
from decimal import Decimal
from fractions import Fraction
from functools import cache, lru_cache
from math import inf
from typing import Final, NamedTuple
lazy import pkgutil
lazy import tomllib


class Conversion(NamedTuple):
    """Multiplies a number by `scale`, and then adds `offset`."""

    scale: Fraction = Fraction(1)
    offset: Fraction = Fraction(0)

    def then(self, other: Conversion) -> Conversion:
        """Return the conversion that applies this one first."""
        return Conversion(self.scale * other.scale, self.offset * other.scale + other.offset)

    def of(self, number: float) -> float:
        """Calculate with whole numbers and round once, so that 217 tenths are 21.7 and not 21.700000000000003."""
        above, below = Decimal(repr(number)).as_integer_ratio()
        (times, per), (plus, parts) = self.scale.as_integer_ratio(), self.offset.as_integer_ratio()
        try:
            return (above * times * parts + plus * below * per) / (below * per * parts)
        except OverflowError:
            return inf


UNCHANGED: Final = Conversion()


def conversion(source: str, target: str) -> Conversion | None:
    """Return how a number in one unit becomes one in another, or None if that is not certain.

    Two spellings of one unit give `UNCHANGED`, as does an unknown unit with itself.
    """
    source, target, units = _plain(source), _plain(target), _units()
    if source == target:
        return UNCHANGED
    if source not in units or target not in units or units[source][0] != units[target][0]:
        return None
    scale, offset = units[target][1]
    return units[source][1].then(Conversion(1 / scale, -offset / scale))


@cache
def conversions_to(target: str) -> set[Conversion]:
    """Return the conversions from all other units into one."""
    return {one for source in _units() if (one := conversion(source, target)) and one != UNCHANGED}


def is_unit(text: str) -> bool:
    """Whether a text is a spelling of a known unit."""
    return _plain(text) in _units()


@lru_cache(maxsize=1_000)
def _plain(unit: str) -> str:
    return "".join(unicodedata.normalize("NFKC", unit).split())


@cache
def _units() -> dict[str, tuple[str, Conversion]]:
    """By spelling: the family, and the conversion to its first unit."""
    table = pkgutil.get_data(__name__, "units.toml") or b""
    return {
        _plain(spelling): (family, Conversion(*map(Fraction, terms.split())))
        for family, units in tomllib.loads(table.decode()).items()
        for terms, spellings in units.items()
        for spelling in spellings
    }
