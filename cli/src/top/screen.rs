//! Controls the terminal: switches it to raw mode, draws, reads keys, and restores it.

use std::io::{self, Read, Write};
use std::sync::{Arc, Once};

use parking_lot::Mutex;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::sync::mpsc;

/// Assumed size of terminals that do not report one.
const WIDTH: u16 = 80;
const HEIGHT: u16 = 24;

/// Capacity of the queue of key presses.
const KEYS_MAX: usize = 64;

/// Escape sequences: `ENTER` switches to the alternate screen, hides the cursor and turns off line
/// wrapping; `LEAVE` undoes this.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// The terminal settings to restore; `None` outside raw mode. Global, because the panic hook needs
/// them.
static SAVED_TERMIOS: Mutex<Option<Arc<Termios>>> = Mutex::new(None);

/// A terminal in raw mode, restored on drop and on panics.
pub(super) struct Screen(());

impl Screen {
    pub fn open() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        restore_in_panics();
        *SAVED_TERMIOS.lock() = Some(Arc::new(before));
        let screen = Self(());
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw)?;
        write(ENTER)?;
        Ok(screen)
    }

    /// Draws the lines that `lines` returns for the terminal's width and height. Fails if another
    /// thread has panicked, because the panic hook has then taken the terminal out of raw mode.
    pub fn draw(&mut self, lines: impl FnOnce(usize, usize) -> Vec<String>) -> io::Result<()> {
        if SAVED_TERMIOS.lock().is_none() {
            return Err(io::Error::other("the terminal was restored after a panic"));
        }
        let (width, height) = size();
        let lines = lines(width, height);
        // Wrap the output in a synchronized update (terminal mode 2026), so that the terminal never
        // shows a half-drawn screen.
        let mut text = String::from("\x1b[?2026h\x1b[H");
        for (index, line) in lines.iter().enumerate() {
            if index > 0 {
                text.push_str("\r\n");
            }
            text.push_str(line);
            text.push_str("\x1b[K");
        }
        text.push_str("\x1b[J\x1b[?2026l");
        write(&text)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}

/// Returns the terminal's size as `(columns, rows)`.
fn size() -> (usize, usize) {
    let known = tcgetwinsize(io::stdout()).ok();
    let (width, height) = known.map_or((0, 0), |size| (size.ws_col, size.ws_row));
    let or = |value: u16, default: u16| usize::from(if value == 0 { default } else { value });
    (or(width, WIDTH), or(height, HEIGHT))
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Restores the terminal. Does nothing if it has already been restored.
fn restore() {
    if let Some(before) = SAVED_TERMIOS.lock().take() {
        // Ignore errors: they mean that the terminal is gone, so there is nothing to restore.
        let _ = write(LEAVE);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &before);
    }
}

/// Installs a panic hook that restores the terminal before the panic message is printed.
fn restore_in_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            before(panic);
        }));
    });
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
    Other,
}

impl Key {
    /// Parses the first key in the terminal's input, and returns it with its length in bytes.
    fn first_in(bytes: &[u8]) -> (Self, usize) {
        match bytes {
            [0x1b, b'[' | b'O', b'A', ..] => (Self::Up, 3),
            [0x1b, b'[' | b'O', b'B', ..] => (Self::Down, 3),
            [0x1b, b'[' | b'O', b'C', ..] => (Self::NextPart, 3),
            [0x1b, b'[' | b'O', b'D', ..] => (Self::PreviousPart, 3),
            [0x1b, b'[', b'Z', ..] => (Self::PreviousPart, 3),
            [0x1b, b'[', b'5', b'~', ..] => (Self::PageUp, 4),
            [0x1b, b'[', b'6', b'~', ..] => (Self::PageDown, 4),
            [0x1b, ..] => (Self::Other, bytes.len()),
            // 0x03 and 0x04 are Ctrl-C and Ctrl-D. In raw mode they arrive as plain bytes, instead
            // of as SIGINT and end of input.
            [b'q' | b'Q' | 0x03 | 0x04, ..] => (Self::Quit, 1),
            [b'p' | b' ', ..] => (Self::Pause, 1),
            [b's', ..] => (Self::Sort, 1),
            [b'n', ..] => (Self::NextNode, 1),
            [b'\t', ..] => (Self::NextPart, 1),
            [b'k', ..] => (Self::Up, 1),
            [b'j', ..] => (Self::Down, 1),
            _ => (Self::Other, 1),
        }
    }
}

/// Reads key presses in a new thread. The thread runs until the process ends, since a blocking read
/// cannot be interrupted.
pub(super) fn keys() -> mpsc::Receiver<Key> {
    let (sender, keys) = mpsc::channel(KEYS_MAX);
    std::thread::spawn(move || {
        let mut bytes = [0; 256];
        while let Ok(count @ 1..) = io::stdin().lock().read(&mut bytes) {
            let mut rest = &bytes[..count];
            while !rest.is_empty() {
                let (key, taken) = Key::first_in(rest);
                if sender.blocking_send(key).is_err() {
                    return;
                }
                rest = &rest[taken..];
            }
        }
    });
    keys
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::mem::ManuallyDrop;
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use rustix::fs::{Mode, OFlags, open};
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    use rustix::termios::LocalModes;

    use super::*;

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
        let mut screen = ManuallyDrop::new(Screen::open().expect("a terminal"));
        screen.draw(|_, _| vec!["drawn".into()]).expect("drawn");
        io::stdin().read_exact(&mut [0]).expect("a key");
        let panicked = std::thread::spawn(|| panic!("a part of the program")).join();
        panicked.expect_err("a panic");
        let why = screen.draw(|_, _| vec!["drawn again".into()]).expect_err("it is given back");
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
        assert!(!seen.contains("drawn again"));
    }

    #[test]
    fn keys_are_parsed_from_terminal_input() {
        for (bytes, key) in [
            (&b"q"[..], Key::Quit),
            (b"\x03", Key::Quit),
            (b"\x1b[A", Key::Up),
            (b"\x1bOB", Key::Down),
            (b"\t", Key::NextPart),
            (b"\x1b[Z", Key::PreviousPart),
            (b"\x1b[6~", Key::PageDown),
            (b"\x1b[15~", Key::Other),
        ] {
            assert_eq!(Key::first_in(bytes), (key, bytes.len()), "{bytes:?}");
        }
        assert_eq!(Key::first_in(b"sq"), (Key::Sort, 1), "one after the other");
    }
}
