//! A progress line for long operations, written to standard error if that is a terminal.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use tokio::time::sleep;

/// Minimum time between updates of the line.
const EVERY: Duration = Duration::from_millis(100);

/// Control sequence that clears the line.
const CLEAR: &str = "\r\x1b[K";

/// Width of the bar in characters.
const WIDTH: usize = 30;

/// A progress line, cleared on drop.
pub struct Progress {
    what: String,
    /// The expected total; 0 if unknown.
    all: u64,
    written: Option<Instant>,
    is_shown: bool,
}

impl Progress {
    /// Creates a progress line for an operation with `all` steps, 0 if the number is unknown.
    pub fn of(what: impl Into<String>, all: u64) -> Self {
        let is_shown = io::stderr().is_terminal();
        Self { what: what.into(), all, written: None, is_shown }
    }

    /// Shows that `done` steps are complete.
    pub fn at(&mut self, done: u64) {
        let is_due = self.written.is_none_or(|at| at.elapsed() >= EVERY);
        if self.is_shown && is_due {
            self.written = Some(Instant::now());
            write(&format!("{CLEAR}{}", line(&self.what, done, self.all)));
        }
    }

    /// Clears the line until the next update, to make room for other output.
    pub fn clear(&self) {
        if self.written.is_some() {
            write(CLEAR);
        }
    }
}

/// Runs `work` and shows a progress bar of the elapsed time relative to `expected`.
pub async fn during<T>(what: &str, expected: Duration, work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let mut progress = Progress::of(what, expected.as_millis() as u64);
    let mut work = std::pin::pin!(work);
    while progress.is_shown {
        tokio::select! {
            done = &mut work => return done,
            () = sleep(EVERY) => progress.at(begun.elapsed().as_millis() as u64),
        }
    }
    work.await
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Writes to standard error. Failures are ignored, since the operation itself can go on.
fn write(text: &str) {
    let mut out = io::stderr().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

fn line(what: &str, done: u64, all: u64) -> String {
    if all == 0 {
        return format!("{what} {done}");
    }
    let part = done.min(all) as f64 / all as f64;
    let full = (part * WIDTH as f64) as usize;
    let bar = format!("{}{}", "#".repeat(full), "-".repeat(WIDTH - full));
    format!("{what} [{bar}] {:>3.0} %", part * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_shows_the_completed_share() {
        let half = line("registering", 50, 100);
        assert_eq!(half, "registering [###############---------------]  50 %");
        assert!(line("x", 200, 100).contains("100 %"), "a share over 100 % is shown as 100 %");
        assert_eq!(line("read", 7, 0), "read 7");
    }
}
