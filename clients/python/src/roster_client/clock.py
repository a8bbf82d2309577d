"""The clock that measures leases."""

from __future__ import annotations

import sys
import time


def lease_now() -> float:
    """Returns monotonic time in seconds. On Linux the clock keeps running while the machine is
    suspended. The cluster's time passes meanwhile too, so an expired lease must not look safe after
    the machine wakes up."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()
