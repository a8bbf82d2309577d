//! Measures how long the tasks of this process wait for a core. Real hosts have cores of their own,
//! so this shows how much of a result is due to the machine that runs the benchmark.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

const MEASURE_EVERY: Duration = Duration::from_millis(100);

pub struct Delay {
    longest: Arc<Mutex<Duration>>,
    _task: AbortOnDropHandle<()>,
}

impl Delay {
    pub fn measure() -> Self {
        let longest = Arc::<Mutex<Duration>>::default();
        let shared = longest.clone();
        let task = tokio::spawn(async move {
            loop {
                let began = Instant::now();
                sleep(MEASURE_EVERY).await;
                let mut longest = shared.lock();
                *longest = began.elapsed().saturating_sub(MEASURE_EVERY).max(*longest);
            }
        });
        Self { longest, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns the longest delay since the last call.
    pub fn take_longest(&self) -> Duration {
        std::mem::take(&mut self.longest.lock())
    }
}
