//! A bounded queue in front of standard error, so that logging never waits for a reader.
//!
//! `tracing-appender` has such a queue too. But if that is full at exit, the crate prints to
//! standard output, which under systemd is the same stalled socket, and the process never exits.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum size of the lines that wait to be written. Further lines are dropped.
const BYTES_MAX: usize = 1024 * 1024;

/// Maximum time that [`Queue::flush`] waits for the reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines` and of the line that is being written.
    bytes: usize,
    dropped: u64,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a line, or drops it if the queue is full.
    pub fn push(&self, line: &[u8]) {
        let mut state = self.lock();
        if state.bytes + line.len() > BYTES_MAX {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push_back(line.into());
        self.filled.notify_one();
    }

    /// Returns the number of lines that did not fit into the queue or could not be written.
    pub fn dropped(&self) -> u64 {
        self.lock().dropped
    }

    /// Waits up to [`FLUSH_TIMEOUT`] until all lines are written.
    pub fn flush(&self) {
        drop(self.emptied.wait_timeout_while(self.lock(), FLUSH_TIMEOUT, |state| state.bytes > 0));
    }

    /// Writes the queued lines to `out`. After lines were dropped, calls `report` with their number
    /// once `out` works again and the queue has room for a line about them.
    pub fn write_forever(&self, mut out: impl Write, report: impl Fn(u64)) -> ! {
        let mut reported = 0;
        loop {
            let line = self.pop();
            // One write for each line keeps it in one piece if other processes share the pipe.
            let is_written = out.write_all(&line).is_ok();
            let mut state = self.lock();
            if !is_written {
                state.dropped += 1;
            } else if state.dropped > reported && state.bytes - line.len() <= BYTES_MAX / 2 {
                let dropped = state.dropped;
                drop(state);
                report(dropped - reported);
                reported = dropped;
                state = self.lock();
            }
            state.bytes -= line.len();
            if state.bytes == 0 {
                self.emptied.notify_all();
            }
        }
    }

    fn pop(&self) -> Vec<u8> {
        let mut state = self.lock();
        loop {
            if let Some(line) = state.lines.pop_front() {
                return line;
            }
            state = self.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Each write must be a whole line.
impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
