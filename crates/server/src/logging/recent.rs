//! Keeps the last log lines in memory, so that `roster diagnose` can collect them from all nodes,
//! wherever the nodes write their logs.

use std::collections::VecDeque;
use std::io;

use parking_lot::Mutex;

const LINES_MAX: usize = 500;

/// Maximum length in bytes of a log line retained in memory. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 2_000;

static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Returns the last log lines of this process, oldest first.
pub fn lines() -> Vec<String> {
    LINES.lock().iter().cloned().collect()
}

/// Writer that stores each write as one log line.
pub(super) struct Recent;

impl io::Write for Recent {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let shown = &line[..line.len().min(LINE_BYTES_MAX)];
        let plain = without_colours(String::from_utf8_lossy(shown).trim_end());
        let mut lines = LINES.lock();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(plain);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Removes the ANSI colour codes that log lines contain if standard error is a terminal.
fn without_colours(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |plain, part| plain + part.split_once('m').map_or(part, |(_, rest)| rest))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn the_last_lines_are_retained_without_colours() {
        for number in 0..=LINES_MAX {
            let line =
                format!("\x1b[2m{number}\x1b[0m \x1b[33m WARN\x1b[0m \x1b[3mterm\x1b[0m=3\n");
            Recent.write_all(line.as_bytes()).expect("never fails");
        }
        Recent.write_all("é".repeat(LINE_BYTES_MAX).as_bytes()).expect("never fails");
        let lines = lines();
        assert_eq!((lines.len(), lines[0].as_str()), (LINES_MAX, "2  WARN term=3"));
        assert_eq!(lines[LINES_MAX - 1].len(), LINE_BYTES_MAX);
    }
}
