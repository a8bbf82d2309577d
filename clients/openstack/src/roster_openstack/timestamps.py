"""Parses the API's timestamps for the tooz driver and the Nova driver."""

from __future__ import annotations

import datetime
from typing import Optional


def parse_timestamp(text: object) -> Optional[datetime.datetime]:
    """Parses a timestamp such as ``2026-11-22T07:53:36.902Z``. Returns ``None`` if it is
    invalid."""
    if not isinstance(text, str):
        return None
    try:
        return datetime.datetime.fromisoformat(text.replace("Z", "+00:00"))
    except ValueError:
        return None
