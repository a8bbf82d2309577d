"""Decides when the next heartbeat is due. Time and randomness are arguments, so tests need no
clock.

Many clients may start or reconnect at the same moment. To keep their heartbeats from arriving in
bursts, the first pause after these events is a random fraction of the interval. Later pauses have a
jitter of 10%, so that heartbeats which coincide by chance drift apart."""

from __future__ import annotations

from typing import Optional

INTERVAL_SECONDS_MIN = 0.01
"""Shortest pause between heartbeats, even if a node requests a shorter interval."""

INTERVAL_SECONDS_MAX = 24 * 60 * 60.0
"""Longest heartbeat interval, equal to the longest TTL. Caps the interval that a node asks for,
because timed waits fail on very large values."""

RETRY_AFTER_SECONDS_MAX = 30.0
"""Maximum ``Retry-After`` that the client obeys."""

# Maximum jitter of a pause, as a fraction of the interval.
_JITTER = 0.1

# Lower bound of the random pause after a start or an outage, as a fraction of the interval.
_FIRST_MIN = 0.1

# If a response took longer than this fraction of the interval, an outage has probably just ended,
# and many clients got their responses at the same moment. The next pause is then random, to spread
# their heartbeats out again.
_LATE_PART = 0.1

# Limits of the random backoff after the first failed heartbeat: one as a fraction of the interval,
# and one in seconds. The lower limit applies. It is short, so that the client soon notices the end
# of an outage. The limit doubles with each further failure, up to the interval.
_FIRST_RETRY_PART = 0.1
_FIRST_RETRY_SECONDS_MAX = 1.0

# Longest pause before a heartbeat, as a fraction of the lease's remaining time. It
# overrides a longer ``Retry-After``, so that the retry comes before the lease ends.
_SAFE_PART = 0.5

# Longest pause between retries after the lease seems to have expired, in heartbeat intervals (1.5
# intervals are half of the TTL). A new leader restarts every lease with its full TTL, so a client
# that retries this often can still renew its lease after an outage.
_FAILING_INTERVALS_MAX = 1.5


class HeartbeatSchedule:
    """The heartbeat schedule of one registration or session. All times are in seconds."""

    def __init__(self, interval: float) -> None:
        self._interval = _bounded(interval)
        self._fresh = True
        self._failures = 0
        self._retry_after: Optional[float] = None

    @property
    def interval(self) -> float:
        """The heartbeat interval that the cluster asks for."""
        return self._interval

    @property
    def is_failing(self) -> bool:
        """True if the last heartbeat failed."""
        return self._failures > 0

    def succeeded(self, interval: float, took: float) -> None:
        """Records an acknowledged heartbeat. ``took`` is its response time in seconds, and
        ``interval`` is the heartbeat interval that the response asks for."""
        self._fresh = self.is_failing or took > self._interval * _LATE_PART
        self._interval = _bounded(interval)
        self._failures, self._retry_after = 0, None

    def failed(self, retry_after: Optional[float] = None) -> None:
        """Records a heartbeat that no node acknowledged. ``retry_after`` is the ``Retry-After``
        header from the last node that was tried."""
        self._failures += 1
        self._retry_after = retry_after

    def pause(self, safe_for: float, chance: float) -> float:
        """Returns the pause before the next heartbeat. The pause counts from when the last
        heartbeat was sent, or from now if that heartbeat failed. ``safe_for`` is the time that the
        lease lasts without another heartbeat. ``chance`` is a uniform random number from 0 to 1."""
        if self._failures:
            pause = self._after_failures(safe_for, chance)
        elif self._fresh:
            pause = self._interval * (_FIRST_MIN + chance * (1.0 - _FIRST_MIN))
        else:
            pause = self._interval * (1.0 - _JITTER + 2.0 * _JITTER * chance)
        if safe_for > 0:
            # Cap the pause, because failing over from unresponsive nodes may have used up much of
            # the lease.
            pause = min(pause, safe_for * _SAFE_PART)
        return max(pause, INTERVAL_SECONDS_MIN)

    def _after_failures(self, safe_for: float, chance: float) -> float:
        """Returns the pause after a failure: the node's ``Retry-After`` plus a random backoff whose
        limit doubles with each failure. The backoff spreads out clients that got the same
        ``Retry-After``. The pause is capped so that the lease can still be renewed in time."""
        first = min(self._interval * _FIRST_RETRY_PART, _FIRST_RETRY_SECONDS_MAX)
        limit = min(first * (1 << min(self._failures - 1, 16)), self._interval)
        pause = min(self._retry_after or 0.0, RETRY_AFTER_SECONDS_MAX) + limit * chance
        most = self._interval * _FAILING_INTERVALS_MAX
        if safe_for <= 0 and pause > most:
            # Cap the pause at a random point below `most`. A fixed cap would make all clients with
            # the same `Retry-After` retry together.
            return most * (0.5 + chance / 2)
        return pause


def _bounded(interval: float) -> float:
    return min(max(interval, INTERVAL_SECONDS_MIN), INTERVAL_SECONDS_MAX)
