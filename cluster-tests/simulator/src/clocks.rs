//! The clocks of the simulated hosts. Every clock is accurate unless a test sets an offset or
//! drift.

use std::time::{Duration, SystemTime};

use crate::{Host, now, with};

/// The wall time at the start of every run: 2026-01-01, 00:00 UTC.
const START: Duration = Duration::from_secs(1_767_225_600);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    /// Offset of the wall clock from the true time, in milliseconds. Positive means ahead.
    pub offset_ms: i64,
    /// Drift of the monotonic clock relative to the true time, in parts per million. A positive
    /// value means that the clock runs fast.
    pub drift_ppm: i64,
}

/// Returns the simulated wall time, without any host's clock offset.
pub fn true_time() -> SystemTime {
    SystemTime::UNIX_EPOCH + START + now()
}

/// Makes a host's wall clock jump to the true time plus `offset_ms`.
pub fn set_offset(host: Host, offset_ms: i64) {
    with(|simulation| simulation.clocks.entry(host).or_default().offset_ms = offset_ms);
}

/// Makes a host's monotonic clock run `drift_ppm` parts per million faster, or slower if the value
/// is negative.
pub fn set_drift(host: Host, drift_ppm: i64) {
    with(|simulation| simulation.clocks.entry(host).or_default().drift_ppm = drift_ppm);
}

pub(crate) fn wall_time(host: Host) -> SystemTime {
    let offset_ms = with(|simulation| simulation.clocks.get(&host).map_or(0, |it| it.offset_ms));
    let offset = Duration::from_millis(offset_ms.unsigned_abs());
    if offset_ms < 0 { true_time() - offset } else { true_time() + offset }
}
