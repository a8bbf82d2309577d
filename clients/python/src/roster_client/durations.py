"""Durations in the API's format (``"10s"``, ``"500ms"``, ``"1m 30s"``), which this client converts
to and from seconds."""

from __future__ import annotations

import math
import re

from .errors import InvalidRequest

_SECONDS = {
    "ms": 0.001,
    "s": 1.0,
    "m": 60.0,
    "h": 3_600.0,
    "d": 86_400.0,
    "day": 86_400.0,
    "days": 86_400.0,
}
_PART = re.compile(r"(\d+)(ms|s|m|h|days|day|d)\s*")


def parse_duration(text: str) -> float:
    """Parses a duration and returns it in seconds.

    Raises :class:`ValueError` if ``text`` is not a duration."""
    seconds, end = 0.0, 0
    for part in _PART.finditer(text):
        if part.start() != end:
            break
        seconds += int(part.group(1)) * _SECONDS[part.group(2)]
        end = part.end()
    if not text or end != len(text):
        raise ValueError(f'{text!r} is not a duration such as "10s" or "500ms"')
    return seconds


def format_duration(seconds: float) -> str:
    """Formats a number of seconds, rounded to milliseconds.

    Raises :class:`InvalidRequest` if it is negative or not finite."""
    if not math.isfinite(seconds) or seconds < 0:
        raise InvalidRequest(f"{seconds!r} seconds is not a valid duration")
    milliseconds = round(seconds * 1_000)
    return f"{milliseconds // 1_000}s" if milliseconds % 1_000 == 0 else f"{milliseconds}ms"
