//! Tests of the simulator behaviour that the simulated cluster tests rely on.

use std::io::{self, ErrorKind};
use std::time::Duration;

use roster_world::Socket;
use simulator::network::{Impairment, address, hold_request, impair};
use simulator::{Exit, Process, clocks};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const SERVER: u64 = 1;

fn passes<F: Future<Output = ()> + 'static>(test: impl FnOnce() -> F + Send) {
    assert_eq!(simulator::run(1, test).failure, None);
}

/// Starts a process that echoes everything it receives.
async fn echo_server() -> Process {
    let server = simulator::spawn(SERVER, "echo", || async {
        let port = roster_world::listen(address(SERVER, 7)).expect("a free port");
        loop {
            let (socket, _) = port.accept().await.expect("a connection");
            let (mut from, mut to) = tokio::io::split(socket);
            tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
        }
    });
    sleep(SECOND).await;
    server
}

async fn connect() -> io::Result<Box<dyn Socket>> {
    roster_world::connect(&[address(SERVER, 7)], SECOND).await
}

async fn read_reply(socket: &mut Box<dyn Socket>) -> Result<u8, ErrorKind> {
    let response = timeout(5 * SECOND, socket.read_u8()).await;
    response.map_err(|_| ErrorKind::WouldBlock)?.map_err(|e| e.kind())
}

#[test]
fn a_partition_is_silent_and_its_data_arrives_when_it_has_ended() {
    passes(|| async {
        echo_server().await;
        let mut socket = connect().await.expect("it listens");
        let partition = impair(Impairment::Cut, |_, to| to == SERVER);
        socket.write_u8(42).await.expect("the buffer takes it");
        assert_eq!(read_reply(&mut socket).await, Err(ErrorKind::WouldBlock));
        assert_eq!(connect().await.expect_err("no response").kind(), ErrorKind::TimedOut);
        drop(partition);
        assert_eq!(read_reply(&mut socket).await, Ok(42));
    });
}

#[test]
fn a_killed_process_closes_its_connections_and_refuses_new_ones() {
    passes(|| async {
        let server = echo_server().await;
        let mut socket = connect().await.expect("it listens");
        server.kill();
        assert_eq!(read_reply(&mut socket).await, Err(ErrorKind::UnexpectedEof));
        assert_eq!(connect().await.expect_err("it is dead").kind(), ErrorKind::ConnectionRefused);
    });
}

#[test]
fn a_killed_process_logs_nothing_from_its_destructors() {
    struct LastWords;
    impl Drop for LastWords {
        fn drop(&mut self) {
            simulator::log("farewell");
        }
    }
    let run = simulator::run(1, || async {
        let process = simulator::spawn(SERVER, "talker", || async {
            let _words = LastWords;
            simulator::log("hello");
            std::future::pending().await
        });
        sleep(SECOND).await;
        process.kill();
        sleep(SECOND).await;
    });
    let words = run.trace.lines.iter().filter_map(|line| line.split(' ').next_back());
    assert_eq!(Vec::from_iter(words), ["hello"]);
}

#[test]
fn a_power_failure_is_noticed_only_when_the_host_is_back() {
    passes(|| async {
        let server = echo_server().await;
        let mut socket = connect().await.expect("it listens");
        server.cut_power();
        socket.write_u8(42).await.expect("the buffer takes it");
        assert_eq!(read_reply(&mut socket).await, Err(ErrorKind::WouldBlock));
        echo_server().await;
        assert_eq!(read_reply(&mut socket).await, Err(ErrorKind::ConnectionReset));
    });
}

#[test]
fn a_paused_process_accepts_connections_and_responds_when_it_resumes() {
    passes(|| async {
        let server = echo_server().await;
        server.pause();
        let mut socket = connect().await.expect("its host accepts");
        socket.write_u8(42).await.expect("the buffer takes it");
        assert_eq!(read_reply(&mut socket).await, Err(ErrorKind::WouldBlock));
        server.resume();
        assert_eq!(read_reply(&mut socket).await, Ok(42));
    });
}

#[test]
fn a_held_request_can_be_delivered_without_what_follows_it() {
    passes(|| async {
        echo_server().await;
        let mut socket = connect().await.expect("it listens");
        let held = hold_request(simulator::MAIN_HOST, SERVER, "a");
        socket.write_u8(b'a').await.expect("the buffer takes it");
        assert_eq!(read_reply(&mut socket).await, Err(ErrorKind::WouldBlock));
        socket.write_u8(b'b').await.expect("the buffer takes it");
        held.deliver();
        assert_eq!(read_reply(&mut socket).await, Ok(b'a'));
        assert_eq!(read_reply(&mut socket).await, Err(ErrorKind::WouldBlock));
        drop(held);
        assert_eq!(read_reply(&mut socket).await, Ok(b'b'));
    });
}

#[test]
fn the_clock_of_a_process_drifts_and_keeps_running_during_a_pause() {
    passes(|| async {
        clocks::set_drift(SERVER, 100_000);
        let sleeper = simulator::spawn(SERVER, "sleeper", || async {
            let began = Instant::now();
            sleep(SECOND).await;
            Exit::Code(began.elapsed().as_secs_f64().round() as u8)
        });
        sleep(SECOND / 100).await;
        sleeper.pause();
        sleep(10 * SECOND).await;
        sleeper.resume();
        sleep(SECOND).await;
        assert_eq!(sleeper.exit_code(), Some(11));
    });
}

#[test]
fn a_panic_in_a_task_that_nobody_awaits_fails_the_run() {
    let run = simulator::run(1, || async {
        tokio::spawn(async { panic!("unseen") });
        sleep(SECOND).await;
    });
    assert_eq!(run.failure.as_deref(), Some("unseen"));
}

#[test]
fn a_task_that_never_sleeps_fails_the_run() {
    let run = simulator::run(1, || async {
        tokio::spawn(async {
            loop {
                tokio::task::yield_now().await;
            }
        });
        sleep(SECOND).await;
    });
    assert!(run.failure.expect("it fails").starts_with("busy loop detected"));
}

#[test]
fn traces_differ_if_only_the_times_of_packets_do() {
    let trace = |seed| {
        let run = simulator::run(seed, || async {
            echo_server().await;
            let _jitter = impair(Impairment::Jitter(SECOND / 4), |_, _| true);
            connect().await.expect("it listens");
        });
        run.trace
    };
    assert_eq!(trace(1).difference(&trace(1)), None);
    assert!(trace(1).difference(&trace(2)).is_some());
}

#[test]
fn a_failure_shows_the_moment_and_the_process_that_it_names() {
    let line = |second: u32| {
        let name = if second == 500 { "node 3" } else { "node 1" };
        format!("{second:4}.000 {name:<9} step {second}.")
    };
    let mut trace = simulator::Trace::default();
    trace.lines.extend((0..1_000).map(line));
    let shown = trace.about("L5: node 3 has been idle since 100.5s");
    let has = |second| shown.contains(&line(second));
    assert_eq!([99, 101, 300, 500, 999].map(has), [true, true, false, true, true]);
    let early = trace.about("L5: it has been idle since 500ms, since nobody calls it");
    assert!(early.contains(&line(0)) && !early.contains(&line(500)));
}
