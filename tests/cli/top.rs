//! `roster top`, in a terminal and in a pipe.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use tokio::process::Child;
use tokio::sync::mpsc;

use crate::run::{Cluster, out, roster, within};
use scripted_node::{Action, Scripted, endpoints};

/// A pseudo-terminal with a simulated user.
struct Terminal {
    keys: File,
    user_side: OwnedFd,
    output: mpsc::UnboundedReceiver<Vec<u8>>,
    /// The output that `emulator` has not got yet.
    seen: Vec<u8>,
    emulator: vt100::Parser,
}

impl Terminal {
    fn open(width: u16, height: u16) -> Self {
        let screen = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        grantpt(&screen).expect("granted");
        unlockpt(&screen).expect("unlocked");
        let name = ptsname(&screen, Vec::new()).expect("its name");
        let user_side = open(name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).expect("open");
        let keys = File::from(screen);
        let mut reader = keys.try_clone().expect("the same terminal");
        let (sender, output) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = reader.read(&mut bytes) {
                if sender.send(bytes[..count].to_vec()).is_err() {
                    return;
                }
            }
        });
        let emulator = vt100::Parser::default();
        let mut terminal = Self { keys, user_side, output, seen: Vec::new(), emulator };
        terminal.resize(width, height);
        terminal
    }

    fn resize(&mut self, width: u16, height: u16) {
        let size = Winsize { ws_col: width, ws_row: height, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&self.keys, size).expect("a size");
        self.emulator.screen_mut().set_size(height, width);
    }

    fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).expect("pressed");
    }

    fn is_raw(&self) -> bool {
        let modes = tcgetattr(&self.user_side).expect("its settings").local_modes;
        !modes.contains(LocalModes::ICANON)
    }

    /// Returns the text of the next complete screen that matches `fits`.
    async fn picture(&mut self, what: &str, fits: impl Fn(&str) -> bool) -> String {
        let found = async {
            loop {
                self.read_up_to(END_OF_UPDATE).await;
                let picture = self.emulator.screen().contents();
                if fits(&picture) {
                    return picture;
                }
            }
        };
        within(what, found).await
    }

    /// Waits until the program has left its screen, and checks that it has restored the terminal.
    async fn restored(&mut self) {
        within("the normal screen", self.read_up_to(LEAVE)).await;
        assert!(!self.emulator.screen().hide_cursor());
        assert!(!self.is_raw());
    }

    /// Passes the output to the emulator, up to the end of this escape sequence.
    async fn read_up_to(&mut self, sequence: &[u8]) {
        loop {
            if let Some(at) = self.seen.windows(sequence.len()).position(|seen| seen == sequence) {
                return self.emulator.process(self.seen.drain(..at + sequence.len()).as_slice());
            }
            self.seen.extend(self.output.recv().await.expect("it goes on"));
        }
    }
}

/// The escape sequences that end a synchronized update, and that leave the alternate screen.
const END_OF_UPDATE: &[u8] = b"\x1b[?2026l";
const LEAVE: &[u8] = b"\x1b[?1049l";

fn start(terminal: &Terminal, endpoints: &str) -> Child {
    let side = || terminal.user_side.try_clone().expect("the same terminal");
    let arguments = ["top", "--interval", "200ms", "--color", "never"];
    let mut command = roster(&arguments, endpoints);
    command.env("TERM", "xterm").stdin(side()).stdout(side());
    command.spawn().expect("it starts")
}

fn signal(process: &Child, signal: Signal) {
    let pid = Pid::from_raw(process.id().expect("it runs") as i32).expect("a pid");
    kill_process(pid, signal).expect("it gets the signal");
}

#[tokio::test]
async fn once_prints_plain_text() {
    let cluster = Cluster::start(1).await;
    let endpoints = cluster.endpoints();
    out(&["instance", "register", "pay", "a", "--ttl", "10m"], &endpoints).await;
    let picture = out(&["top", "--once"], &endpoints).await;
    assert!(!picture.contains('\x1b'), "{picture}");
    for part in ["Healthy", "leader 1", "instances 1: up 1", "1     leader", "Apps: 1", "pay/a"] {
        assert!(picture.contains(part), "{part:?} in {picture}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn top_switches_nodes_when_one_dies_and_restores_the_terminal() {
    let cluster = Cluster::start(3).await;
    let mut terminal = Terminal::open(120, 40);
    assert!(!terminal.is_raw());
    let mut top = start(&terminal, &cluster.endpoints());
    let [first, second] = [&cluster.nodes[0], &cluster.nodes[1]];
    let of = |node: &str| format!("roster top   {node}");
    let picture = terminal.picture("a healthy cluster", |p| p.contains("Healthy")).await;
    assert!(picture.contains(&of(first)), "{picture}");
    assert!(terminal.is_raw());

    out(&["instance", "register", "pay", "a", "--ttl", "10m"], &cluster.endpoints()).await;
    terminal.picture("the instance", |p| p.contains("instances 1: up 1")).await;
    terminal.press("s");
    terminal.picture("another order", |p| p.contains("by changes in 10 s")).await;
    terminal.press("p");
    terminal.picture("a pause", |p| p.contains("PAUSED")).await;
    terminal.press("pn");
    terminal.picture("another node", |p| p.contains(&of(second)) && !p.contains("PAUSED")).await;

    terminal.resize(50, 12);
    signal(&top, Signal::WINCH);
    // The help is in the last line, and it is cut, not wrapped.
    let help = "q quit  p pause  s sort  n next node  Tab section";
    let is_small = |p: &str| p.lines().nth(11).is_some_and(|line| line.trim_end() == help);
    let small = terminal.picture("a small picture", is_small).await;
    assert!(small.starts_with("roster top"), "{small}");
    terminal.resize(120, 40);
    signal(&top, Signal::WINCH);

    cluster.kill(1);
    let degraded = |p: &str| p.contains("Degraded") && p.contains("unreachable");
    let picture = terminal.picture("the others without it", degraded).await;
    assert!(!picture.contains(&of(second)), "{picture}");

    signal(&top, Signal::TERM);
    terminal.restored().await;
    let status = within("its end", top.wait()).await.expect("a status");
    assert_eq!(status.code(), Some(0));
    cluster.stop().await;
}

#[tokio::test]
async fn ctrl_c_and_q_quit_even_if_no_node_answers() {
    let nobody = scripted_node::unused_address().to_string();
    for key in ["\x03", "q"] {
        let mut terminal = Terminal::open(80, 24);
        let mut top = start(&terminal, &nobody);
        terminal.picture("why there is nothing", |p| p.contains("no newer data")).await;
        terminal.press(key);
        terminal.restored().await;
        assert_eq!(within("its end", top.wait()).await.expect("a status").code(), Some(0));
    }
}

#[tokio::test]
async fn an_unresponsive_node_is_skipped_even_while_keys_are_pressed() {
    let silence = vec![Action::Always(Box::new(|| Action::Silence))];
    let silent = Scripted::on([("GET", silence)]).await;
    let cluster = Cluster::start(1).await;
    let endpoints = format!("{},{}", endpoints(&[&silent]), cluster.endpoints());
    let mut terminal = Terminal::open(80, 24);
    let mut top = start(&terminal, &endpoints);
    // Keys arrive faster than the timeout after which `roster top` skips a node. If a key restarted
    // that timeout, the silent node would never be skipped.
    let mut key_timer = tokio::time::interval(Duration::from_millis(500));
    let pressed = async {
        loop {
            key_timer.tick().await;
            terminal.press("j");
            if terminal.picture("a picture", |_| true).await.contains("Healthy") {
                return;
            }
        }
    };
    within("the other node", pressed).await;
    terminal.press("q");
    terminal.restored().await;
    assert_eq!(within("its end", top.wait()).await.expect("a status").code(), Some(0));
    cluster.stop().await;
}

#[tokio::test]
async fn arrows_and_tab_select_a_section_on_a_terminal_that_reports_no_size() {
    let mut terminal = Terminal::open(80, 24);
    let no_size = Winsize { ws_col: 0, ws_row: 0, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&terminal.keys, no_size).expect("a size");
    let _top = start(&terminal, &scripted_node::unused_address().to_string());
    terminal.picture("the first section", |p| p.contains("> Apps")).await;
    for (key, selected) in [
        ("\t", "> Shard sets"),
        ("\x1b[C", "> Last events"),
        ("\x1b[Z", "> Shard sets"),
        ("\x1bOD", "> Apps"),
    ] {
        terminal.press(key);
        terminal.picture(selected, |p| p.contains(selected)).await;
    }
    terminal.press("\x04");
    terminal.restored().await;
}
