//! Controls the terminal: switches it to raw mode, draws, reads keys, and restores it.

use std::io;
use std::mem::ManuallyDrop;

use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use ratatui::crossterm::terminal::{
    BeginSynchronizedUpdate, EndSynchronizedUpdate, EnterAlternateScreen, is_raw_mode_enabled,
};
use ratatui::crossterm::{cursor, execute, queue, style};
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Text;
use ratatui::{DefaultTerminal, TerminalOptions, Viewport};
use rustix::termios::tcgetwinsize;
use tokio::sync::mpsc;

/// Assumed size of terminals that do not report one.
const WIDTH: u16 = 80;
const HEIGHT: u16 = 24;

/// Capacity of the queue of key presses.
const KEYS_MAX: usize = 64;

/// A terminal in raw mode, restored on drop and on panics.
pub(super) struct Screen {
    /// Never dropped, since its `drop` panics if the terminal has been closed.
    terminal: ManuallyDrop<DefaultTerminal>,
    colours: bool,
}

impl Screen {
    pub fn open(colours: bool) -> io::Result<Self> {
        // `colours` already takes NO_COLOR into account, which `--color always` overrides.
        style::force_color_output(true);
        // The viewport is fixed, and `draw` resizes it. Otherwise, ratatui would draw nothing on a
        // terminal that reports no size.
        let options = TerminalOptions { viewport: Viewport::Fixed(Rect::ZERO) };
        let terminal = ManuallyDrop::new(ratatui::try_init_with_options(options)?);
        let screen = Self { terminal, colours };
        execute!(io::stdout(), EnterAlternateScreen)?;
        Ok(screen)
    }

    /// Draws the text that `text` returns for the terminal's height, cut to the terminal's width.
    /// Fails if another thread has panicked, because ratatui's panic hook has then taken the
    /// terminal out of raw mode.
    pub fn draw(&mut self, text: impl FnOnce(usize) -> Text<'static>) -> io::Result<()> {
        if !is_raw_mode_enabled()? {
            return Err(io::Error::other("the terminal was restored after a panic"));
        }
        // In a synchronized update, the terminal never shows a half-drawn screen.
        queue!(io::stdout(), BeginSynchronizedUpdate)?;
        let area = area();
        if area != self.terminal.get_frame().area() {
            self.terminal.resize(area)?;
        }
        self.terminal.draw(|frame| {
            frame.render_widget(text(area.height.into()), area);
            if !self.colours {
                frame.buffer_mut().set_style(area, Style::reset());
            }
        })?;
        execute!(io::stdout(), EndSynchronizedUpdate)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors: they mean that the terminal is gone, so there is nothing to restore.
        let _ = execute!(io::stdout(), cursor::Show);
        // After a panic, leaving the alternate screen again would move the cursor back to before
        // the panic's message.
        if is_raw_mode_enabled().unwrap_or(true) {
            let _ = ratatui::try_restore();
        }
    }
}

/// Returns the whole area of the terminal.
fn area() -> Rect {
    let known = tcgetwinsize(io::stdout()).ok();
    let (width, height) = known.map_or((0, 0), |size| (size.ws_col, size.ws_row));
    let or = |value: u16, default: u16| if value == 0 { default } else { value };
    Rect::new(0, 0, or(width, WIDTH), or(height, HEIGHT))
}

/// A key press.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    Pause,
    Sort,
    NextNode,
    NextPart,
    PreviousPart,
    Up,
    Down,
    PageUp,
    PageDown,
    /// Any other key or event, such as a new size of the terminal. The screen is drawn again.
    Other,
}

impl Key {
    fn of(event: &Event) -> Self {
        let Event::Key(KeyEvent { code, modifiers, .. }) = event else { return Self::Other };
        match code {
            // In raw mode, Ctrl-C and Ctrl-D arrive as keys, instead of as SIGINT and end of input.
            KeyCode::Char('c' | 'd') if *modifiers == KeyModifiers::CONTROL => Self::Quit,
            _ if modifiers.intersects(KeyModifiers::CONTROL | KeyModifiers::ALT) => Self::Other,
            KeyCode::Char('q' | 'Q') => Self::Quit,
            KeyCode::Char('p' | ' ') => Self::Pause,
            KeyCode::Char('s') => Self::Sort,
            KeyCode::Char('n') => Self::NextNode,
            KeyCode::Tab | KeyCode::Right => Self::NextPart,
            KeyCode::BackTab | KeyCode::Left => Self::PreviousPart,
            KeyCode::Up | KeyCode::Char('k') => Self::Up,
            KeyCode::Down | KeyCode::Char('j') => Self::Down,
            KeyCode::PageUp => Self::PageUp,
            KeyCode::PageDown => Self::PageDown,
            _ => Self::Other,
        }
    }
}

/// Reads key presses in a new thread. The thread runs until the process ends, since a blocking read
/// cannot be interrupted.
pub(super) fn keys() -> mpsc::Receiver<Key> {
    let (sender, keys) = mpsc::channel(KEYS_MAX);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(Key::of(&event)).is_err() {
                return;
            }
        }
    });
    keys
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use rustix::fs::{Mode, OFlags, open};
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    use rustix::termios::{LocalModes, tcgetattr};

    use super::*;

    /// The escape sequence that leaves the alternate screen.
    const LEAVE: &str = "\x1b[?1049l";

    /// Opens a pseudo-terminal: the user's side and the program's side.
    fn terminal() -> (File, OwnedFd) {
        let reader = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        grantpt(&reader).expect("granted");
        unlockpt(&reader).expect("unlocked");
        let name = ptsname(&reader, Vec::new()).expect("its name");
        let program = open(name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).expect("open");
        (File::from(reader), program)
    }

    fn is_raw(terminal: &OwnedFd) -> bool {
        let settings = tcgetattr(terminal).expect("its settings");
        !settings.local_modes.contains(LocalModes::ICANON)
    }

    /// Reads until this text has appeared.
    fn read_up_to(reader: &mut File, seen: &mut String, text: &str) {
        let mut bytes = [0; 4096];
        while !seen.contains(text) {
            let count = reader.read(&mut bytes).expect("it goes on");
            seen.push_str(&String::from_utf8_lossy(&bytes[..count]));
        }
    }

    /// Not a test by itself: the next test runs it as a process in a pseudo-terminal. One thread
    /// panics while another one has the screen open. The panic must restore the terminal, and the
    /// next drawing must fail.
    #[test]
    #[ignore = "takes over the terminal; another test runs it in one of its own"]
    fn a_part_of_the_program_panics_on_a_screen() {
        // Dropping the screen would also restore the terminal, and the test would not show whether
        // the panic does.
        let mut screen = ManuallyDrop::new(Screen::open(false).expect("a terminal"));
        screen.draw(|_| "drawn".into()).expect("drawn");
        io::stdin().read_exact(&mut [0]).expect("a key");
        let panicked = std::thread::spawn(|| panic!("a part of the program")).join();
        panicked.expect_err("a panic");
        let why = screen.draw(|_| "again".into()).expect_err("it is given back");
        println!("ended: {why}");
    }

    #[test]
    fn a_panic_restores_the_terminal_first_and_nothing_is_drawn_afterwards() {
        let (mut reader, program) = terminal();
        let side = || program.try_clone().expect("the same terminal");
        let inner = "top::screen::tests::a_part_of_the_program_panics_on_a_screen";
        let mut inside = Command::new(std::env::current_exe().expect("this test"))
            .args(["--exact", inner, "--ignored", "--nocapture"])
            .stdin(side())
            .stdout(side())
            .stderr(side())
            .spawn()
            .expect("it starts");
        let mut seen = String::new();
        read_up_to(&mut reader, &mut seen, "drawn");
        assert!(is_raw(&program));
        reader.write_all(b"x").expect("pressed");
        read_up_to(&mut reader, &mut seen, "test result");
        assert!(inside.wait().expect("a status").success(), "{seen}");
        assert!(!is_raw(&program), "{seen}");
        let at = |text: &str| seen.find(text).unwrap_or_else(|| panic!("no {text:?} in {seen:?}"));
        assert!(at(LEAVE) < at("a part of the program"), "the message is on the other screen");
        assert!(at("ended: the terminal was restored") > at(LEAVE));
        assert!(!seen.contains("again"));
    }

    #[test]
    fn keys_have_their_meaning_only_with_the_right_modifiers() {
        for (code, modifiers, key) in [
            (KeyCode::Char('Q'), KeyModifiers::SHIFT, Key::Quit),
            (KeyCode::Char('c'), KeyModifiers::CONTROL, Key::Quit),
            (KeyCode::Char('c'), KeyModifiers::NONE, Key::Other),
            (KeyCode::Char('s'), KeyModifiers::CONTROL, Key::Other),
            (KeyCode::BackTab, KeyModifiers::SHIFT, Key::PreviousPart),
            (KeyCode::F(5), KeyModifiers::NONE, Key::Other),
        ] {
            assert_eq!(Key::of(&Event::Key(KeyEvent::new(code, modifiers))), key, "{code:?}");
        }
    }
}
