"""The clock that measures leases."""

from __future__ import annotations

import sys
import time


def lease_now() -> float:
    """Returns monotonic time in seconds. On Linux the clock keeps running while the machine is
    suspended. That matters because the cluster may expire a lease meanwhile, and the lease must not
    look valid after the machine wakes up."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()
