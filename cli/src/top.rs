//! `roster top`: a live overview of the cluster in a terminal.
//!
//! [`Poller`] polls one node at a time and keeps earlier answers, [`Frame`] turns the answers into
//! lines of text, and [`Screen`] controls the terminal. If a node fails, the next one is polled.

mod frame;
mod reading;
mod screen;

use std::io::{self, IsTerminal};
use std::time::Duration;

use futures::future::BoxFuture;
use ratatui::text::Text;
use roster_client::Error;
use roster_registry::duration::Span;
use tokio::time::{Instant, sleep, sleep_until};

use crate::colour::text_of;
use crate::connection::ConnectionOptions;
use crate::output::{Colours, CommandError, print};
use crate::shutdown;
use crate::top::frame::{Frame, View};
use crate::top::reading::{NodeAnswers, Poller, Reading};
use crate::top::screen::{Key, Screen};

/// Shortest polling interval; nobody could see faster updates.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster top --interval 1s\n\
                        roster top --once | grep -i suspect")]
pub struct Top {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Polling interval, at least 100ms
    #[arg(long, default_value = "1s", value_name = "DURATION")]
    interval: Span,
    /// Print the overview once as text and exit
    #[arg(long)]
    once: bool,
    /// When to colour states; `auto` colours on a terminal unless NO_COLOR is set
    #[arg(long, value_enum, default_value_t = Colours::Auto, value_name = "WHEN")]
    color: Colours,
}

impl Top {
    pub async fn run(self) -> Result<(), CommandError> {
        let poller = Poller::of(&self.connection.connection()?)?;
        if self.once {
            return self.print_once(poller).await;
        }
        if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
            let problem = "standard input or output is not a terminal; use --once for plain text";
            return Err(Error::Invalid(problem.into()).into());
        }
        self.live(poller).await
    }

    async fn print_once(&self, mut poller: Poller) -> Result<(), CommandError> {
        let reading = poller.read_from_any().await?;
        let lines = Frame { reading: &reading, view: &View::default() }.all_lines();
        let lines: Vec<_> = lines.iter().map(|line| text_of(line, self.color.wanted())).collect();
        print(&lines.join("\n"))
    }

    async fn live(&self, poller: Poller) -> Result<(), CommandError> {
        let stop = shutdown::on_signal().map_err(CommandError::Signals)?;
        let mut screen = Screen::open(self.color.wanted())?;
        let mut keys = screen::keys();
        let mut live_view = LiveView::new(poller, self.interval.0.max(INTERVAL_MIN));
        loop {
            match screen.draw(|height| live_view.text(height)) {
                // A terminal that has been closed ends the overview as `q` does.
                Err(_) if !io::stdout().is_terminal() => return Ok(()),
                drawn => drawn?,
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                key = keys.recv() => match key {
                    None | Some(Key::Quit) => return Ok(()),
                    Some(key) => live_view.press(key),
                },
                () = live_view.read_when_due() => {}
            }
        }
    }
}

/// The state of the live overview.
struct LiveView {
    poller: Poller,
    /// A request that has not been answered yet.
    asked: Option<BoxFuture<'static, Result<NodeAnswers, Error>>>,
    reading: Option<Reading>,
    view: View,
    every: Duration,
    next: Instant,
}

impl LiveView {
    fn new(poller: Poller, every: Duration) -> Self {
        let (view, next) = (View::default(), Instant::now());
        Self { poller, asked: None, reading: None, view, every, next }
    }

    /// Returns the text to draw, which is empty before the first answer.
    fn text(&mut self, height: usize) -> Text<'static> {
        let Some(reading) = &self.reading else { return Text::default() };
        self.view.clamp_scroll(reading, height);
        Frame { reading, view: &self.view }.lines(height).into()
    }

    /// Polls the node once the interval has passed. Cancel safe: if a key press drops this future,
    /// the next call continues the same request, so key presses do not restart its timeout.
    async fn read_when_due(&mut self) {
        if self.view.is_paused {
            // Keep drawing: without SIGHUP, only a failed write shows that the terminal is closed.
            return sleep(self.every).await;
        }
        if self.asked.is_none() {
            sleep_until(self.next).await;
        }
        let answers = self.asked.get_or_insert_with(|| self.poller.ask()).await;
        self.asked = None;
        self.next = Instant::now() + self.every;
        match (self.poller.take(answers), &mut self.reading) {
            (Ok(reading), _) => self.reading = Some(reading),
            // Keep showing the last state, with the reason why there is no newer one.
            (Err(why), Some(last)) => last.mark_stale(&why),
            (Err(why), none) => *none = Some(Reading::without(&why)),
        }
    }

    fn press(&mut self, key: Key) {
        match key {
            Key::Pause => {
                self.view.is_paused = !self.view.is_paused;
                self.asked = None;
            }
            Key::Sort => self.view.sort = self.view.sort.next(),
            Key::NextPart => self.view.part = self.view.part.next(),
            Key::PreviousPart => self.view.part = self.view.part.previous(),
            Key::Up => self.view.scroll_by(-1),
            Key::Down => self.view.scroll_by(1),
            Key::PageUp => self.view.scroll_by(-10),
            Key::PageDown => self.view.scroll_by(10),
            Key::NextNode => {
                self.poller.next_node();
                self.asked = None;
                self.view.is_paused = false;
                self.next = Instant::now();
            }
            Key::Quit | Key::Other => {}
        }
    }
}
