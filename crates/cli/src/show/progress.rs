//! Progress lines for long operations. They are written to standard error if that is a terminal,
//! and cleared on drop.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;

/// Time between updates of a bar that shows the elapsed time.
const EVERY: Duration = Duration::from_millis(100);

/// Creates a progress bar for an operation of known length. `all` is the total number of steps.
pub(crate) fn bar(what: &str, all: u64) -> ProgressBar {
    let style = style("{prefix} [{bar:30}] {percent:>3} %").progress_chars("#-");
    ProgressBar::new(all).with_style(style).with_prefix(what.to_owned())
}

/// Creates a progress indicator that only counts steps, for an operation of unknown length.
pub(crate) fn counter(what: &str) -> ProgressBar {
    ProgressBar::no_length().with_style(style("{prefix} {pos}")).with_prefix(what.to_owned())
}

fn style(template: &'static str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates above are valid")
}

/// Awaits the future `work` while showing a progress bar. The bar is full once the `expected`
/// duration has elapsed.
pub async fn during<T>(what: &str, expected: Duration, work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let progress = bar(what, expected.as_millis() as u64);
    let mut work = std::pin::pin!(work);
    while !progress.is_hidden() {
        tokio::select! {
            done = &mut work => return done,
            () = sleep(EVERY) => progress.set_position(begun.elapsed().as_millis() as u64),
        }
    }
    work.await
}
