"""Estimates an SD card's life from the figures in a status report. `status`, `doctor` and the alerts all use it."""

from typing import Final

ERASE_CYCLES: Final = 1_000
WRITE_AMPLIFICATION: Final = 4
"""An assumption for consumer SD cards, whose makers publish neither figure. A 32 GB card then lasts for 8 TB."""

WEAR_KNOWN_AFTER_MS: Final = 3_600_000
"""What an edge writes to its disk in its first minutes says little about a whole day."""
YEAR_S: Final = 365 * 86_400


def card_life_years(bytes_per_day: float | None, card_bytes: int | None) -> float | None:
    """Return how long a new card lasts at this rate, or None if there is no card or nothing is written."""
    if not (bytes_per_day and card_bytes):
        return None
    return card_bytes * ERASE_CYCLES / WRITE_AMPLIFICATION / bytes_per_day / 365
