//! An HTTP/1 connection that uses almost no memory between requests.
//!
//! hyper keeps its state and two 8 KiB buffers for as long as it owns a connection, and nearly all
//! connections from a fleet are idle, waiting for their next heartbeat. So this module hands a
//! client's connection to hyper when a request starts to arrive, and takes it back after the
//! response. In between, the connection is *resting*. Clients must not notice a difference: a
//! property test compares the requests and responses with those of plain hyper.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::mem::{MaybeUninit, replace};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::{Buf, Bytes};
use futures::future::{BoxFuture, FutureExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1::{Builder, Connection};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// Maximum size of the write buffer, which is also the maximum size of a request head.
const BUFFER_BYTES: usize = 128 * 1024;

/// Size of the first read on an idle connection, in bytes. Most requests are shorter.
const FIRST_READ_BYTES: usize = 4 * 1024;

/// A connection counts as busy if its requests arrive less than this far apart.
///
/// To save memory, a connection is normally handed to hyper for each request and taken back
/// afterwards, which costs a few microseconds. To avoid that cost, a busy connection is not taken
/// back until it has been idle for this long.
const BUSY: Duration = Duration::from_millis(100);

/// Tracks whether a connection is idle.
#[derive(Default)]
struct Activity {
    /// Number of requests since the connection was handed to hyper.
    requests: AtomicUsize,
    /// Number of [`InProgress`] guards.
    in_progress: AtomicUsize,
}

impl Activity {
    /// Marks the connection as active until the guard is dropped.
    fn begin(self: &Arc<Self>) -> InProgress {
        self.in_progress.fetch_add(1, Ordering::Relaxed);
        InProgress(self.clone())
    }

    /// Returns the number of requests that this connection has completed so far, or `None` if a
    /// request is still in progress.
    fn finished(&self) -> Option<usize> {
        let is_idle = self.in_progress.load(Ordering::Relaxed) == 0;
        is_idle.then(|| self.requests.load(Ordering::Relaxed))
    }
}

/// A guard that marks a connection as active, so that its hyper state and buffers are not freed.
/// Every unfinished request body, unfinished response and blocked write holds such a guard.
struct InProgress(Arc<Activity>);

impl Drop for InProgress {
    fn drop(&mut self) {
        self.0.in_progress.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A future that serves an HTTP/1 connection with the handler `F`, and frees hyper's buffers while
/// the connection is idle.
pub struct Http1<I, F: Call> {
    builder: Builder,
    state: State<I, F>,
    activity: Arc<Activity>,
    /// The idle timeout and its timer. If this field is set, hyper's connection state is normally
    /// dropped between requests to save memory, and only the socket is kept. If this field is
    /// `None`, hyper manages the socket until the connection ends.
    rest: Option<(Duration, Pin<Box<Sleep>>)>,
    /// The number of requests that had finished when the idle timer was last reset. This is `Some`
    /// only if the connection is busy, which means that the last gap between requests was shorter
    /// than [`BUSY`].
    busy: Option<usize>,
}

/// A function that handles a request and returns the response.
pub trait Call: Fn(Request) -> <Self as Call>::Future + Unpin {
    type Future: Future<Output = Result<Response, Infallible>> + Send + 'static;
}

impl<F, A> Call for F
where
    F: Fn(Request) -> A + Unpin,
    A: Future<Output = Result<Response, Infallible>> + Send + 'static,
{
    type Future = A;
}

enum State<I, F: Call> {
    Resting(Stream<I>, Counted<F>),
    Serving(Box<Connection<TokioIo<Stream<I>>, Counted<F>>>),
    Ended,
}

impl<I: AsyncRead + AsyncWrite + Unpin, F: Call> Http1<I, F> {
    /// Creates the connection. `idle_max` limits how long the client may take to start a request,
    /// and also how long it may then take to send the request head. If `idle_max` is `None`, there
    /// is no timeout and the connection never frees its buffers. Connections from other nodes use
    /// that mode.
    pub fn new(stream: I, idle_max: Option<Duration>, call: F) -> Self {
        let mut builder = Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(idle_max).max_buf_size(BUFFER_BYTES);
        let activity = Arc::<Activity>::default();
        let stream =
            Stream { stream, unread: Bytes::new(), activity: activity.clone(), blocked: None };
        let state = State::Resting(stream, Counted { call, activity: activity.clone() });
        let rest = idle_max.map(|limit| (limit, Box::pin(sleep(limit))));
        Self { builder, state, activity, rest, busy: None }
    }

    /// Finishes the current request and accepts no new ones.
    pub fn graceful_shutdown(&mut self) {
        self.rest = None;
        self.resume();
        if let State::Serving(connection) = &mut self.state {
            Pin::new(&mut **connection).graceful_shutdown();
        }
    }

    fn resume(&mut self) {
        self.state = match replace(&mut self.state, State::Ended) {
            State::Resting(stream, service) => {
                self.activity.requests.store(0, Ordering::Relaxed);
                let connection = self.builder.serve_connection(TokioIo::new(stream), service);
                State::Serving(Box::new(connection))
            }
            other => other,
        };
    }

    /// Takes the connection back from hyper, along with any bytes of the next request that hyper
    /// has already read.
    fn begin_rest(&mut self) {
        let (State::Serving(connection), Some((limit, timer))) =
            (replace(&mut self.state, State::Ended), &mut self.rest)
        else {
            return;
        };
        let parts = connection.into_parts();
        let mut stream = parts.io.into_inner();
        // Copying the bytes also releases hyper's buffer.
        stream.unread = [&parts.read_buf[..], &stream.unread].concat().into();
        timer.as_mut().reset(Instant::now() + *limit);
        self.state = State::Resting(stream, parts.service);
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin, F: Call> Future for Http1<I, F> {
    type Output = hyper::Result<()>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        loop {
            match (&mut this.state, &mut this.rest) {
                (State::Ended, _) => return Poll::Ready(Ok(())),
                (State::Resting(..), None) => this.resume(),
                (State::Resting(stream, _), Some((limit, timer))) => match stream.poll_unread(cx) {
                    Poll::Ready(true) => {
                        let is_busy = Instant::now() + *limit < timer.deadline() + BUSY;
                        this.busy = is_busy.then_some(0);
                        this.resume();
                    }
                    Poll::Ready(false) => this.state = State::Ended,
                    Poll::Pending => return timer.poll_unpin(cx).map(Ok),
                },
                (State::Serving(connection), None) => return connection.poll_unpin(cx),
                (State::Serving(connection), Some((_, timer))) => {
                    let before = this.activity.finished();
                    if let Poll::Ready(ended) = connection.poll_unpin(cx) {
                        return Poll::Ready(ended);
                    }
                    let Some(count @ 1..) = this.activity.finished() else { return Poll::Pending };
                    if let Some(counted) = &mut this.busy {
                        if replace(counted, count) != count {
                            timer.as_mut().reset(Instant::now() + BUSY);
                        }
                        ready!(timer.poll_unpin(cx));
                    }
                    // Poll hyper once more. It may have to close the connection because of an
                    // unread request body, whose remaining bytes must not be mistaken for a
                    // request.
                    if before != Some(count) {
                        continue;
                    }
                    Pin::new(&mut **connection).graceful_shutdown();
                    match connection.poll_without_shutdown(cx)? {
                        Poll::Ready(()) => this.begin_rest(),
                        Poll::Pending => this.rest = None,
                    }
                }
            }
        }
    }
}

/// A service that counts requests, and attaches an [`InProgress`] guard to each request and
/// response body.
struct Counted<F> {
    call: F,
    activity: Arc<Activity>,
}

impl<F: Call> hyper::service::Service<Request<Incoming>> for Counted<F> {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.activity.requests.fetch_add(1, Ordering::Relaxed);
        let responding = self.activity.begin();
        let response = (self.call)(request.map(|body| holding(body, self.activity.begin())));
        Box::pin(async move { Ok(response.await?.map(|body| holding(body, responding))) })
    }
}

/// Wraps `body` so that `guard` stays alive until the returned body is dropped.
fn holding<B>(body: B, guard: InProgress) -> Body
where
    B: hyper::body::Body<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
{
    Body::new(body.map_err(move |error| {
        let _held = &guard;
        error
    }))
}

/// A stream with a read-ahead buffer.
struct Stream<I> {
    stream: I,
    unread: Bytes,
    activity: Arc<Activity>,
    /// Set while the last write is still pending.
    blocked: Option<InProgress>,
}

impl<I: AsyncRead + AsyncWrite + Unpin> Stream<I> {
    /// Waits until there are unread bytes. Returns false if the connection has closed.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.unread.is_empty() {
            let mut bytes = [MaybeUninit::uninit(); FIRST_READ_BYTES];
            let mut read = ReadBuf::uninit(&mut bytes);
            if ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read)).is_ok() {
                self.unread = Bytes::copy_from_slice(read.filled());
            }
        }
        Poll::Ready(!self.unread.is_empty())
    }

    fn write<T>(&mut self, write: impl FnOnce(Pin<&mut I>) -> Poll<T>) -> Poll<T> {
        let written = write(Pin::new(&mut self.stream));
        self.blocked = written.is_pending().then(|| self.activity.begin());
        written
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Stream<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, into);
        }
        let length = self.unread.len().min(into.remaining());
        into.put_slice(&self.unread[..length]);
        self.unread.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(|stream| stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use futures::future::select;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    const IDLE_MAX: Duration = Duration::from_secs(30);
    const MOMENT: Duration = Duration::from_millis(10);

    /// Responds with the request's path, without reading the body. For `/long`, the response is
    /// larger than the connection's buffer.
    async fn respond(request: Request) -> Result<Response, Infallible> {
        let path = request.uri().path();
        Ok(Response::new(path.repeat(if path == "/long" { 100_000 } else { 1 }).into()))
    }

    /// Sends the pieces with pauses in between, and reads only after the last one. Returns the
    /// response bodies and the time after which the server closed the connection.
    async fn exchange(pieces: &[&str]) -> (Vec<String>, Duration) {
        let (mut client, server) = duplex(4_096);
        let began = Instant::now();
        tokio::spawn(Http1::new(server, Some(IDLE_MAX), respond));
        // Wait so that the connection does not count as busy, and rests as early as it can.
        sleep(BUSY).await;
        for piece in pieces {
            drop(client.write_all(piece.as_bytes()).await);
            sleep(MOMENT).await;
        }
        let mut received = String::new();
        client.read_to_string(&mut received).await.expect("text");
        let responses = received.split("HTTP/1.1 ").skip(1);
        let body = |it: &str| it.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
        (responses.filter_map(body).collect(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_rests_after_a_response_and_a_busy_one_after_a_pause() {
        let (mut client, server): (DuplexStream, _) = duplex(4_096);
        let mut served = Http1::new(server, Some(IDLE_MAX), respond);
        let mut wait = async |time| {
            select(&mut served, Box::pin(sleep(time))).await;
            matches!(served.state, State::Resting(..))
        };
        for (pause, rests) in [(BUSY, true), (MOMENT, false), (MOMENT, false), (BUSY * 3, true)] {
            wait(pause).await;
            client.write_all(b"GET /a HTTP/1.1\r\n\r\n").await.expect("it is sent");
            assert_eq!(wait(MOMENT).await, rests, "after {pause:?}");
            assert!(client.read(&mut [0; 200]).await.expect("a response") > 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_served_wherever_they_are_split() {
        let requests = "GET /a HTTP/1.1\r\n\r\nGET /b HTTP/1.1\r\n\r\nGET /c HTTP/1.1\r\n\r\n";
        for at in 0..requests.len() {
            let (first, second) = requests.split_at(at);
            assert_eq!(exchange(&[first, second]).await.0, ["/a", "/b", "/c"], "cut at {at}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_that_is_read_late_is_complete_and_not_the_last() {
        let (bodies, _) =
            exchange(&["GET /long HTTP/1.1\r\n\r\n", "GET /b HTTP/1.1\r\n\r\n"]).await;
        assert_eq!(Vec::from_iter(bodies.iter().map(String::len)), [500_000, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_nobody_reads_is_not_taken_for_a_request() {
        let body = "GET /b HTTP/1.1\r\n\r\n";
        let head = format!("PUT /a HTTP/1.1\r\ncontent-length: {}\r\n\r\n", body.len());
        assert_eq!(exchange(&[&head, body]).await.0, ["/a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_closed_if_no_request_begins_or_its_head_does_not_end() {
        for (pieces, count) in [(&["GET /a HTTP/1.1\r\n\r\n"][..], 1), (&["GET", " /", "a"], 0)] {
            let (bodies, closed_after) = exchange(pieces).await;
            assert_eq!((bodies.len(), closed_after.as_secs()), (count, IDLE_MAX.as_secs()));
        }
    }
}

/// Compares [`Http1`] with plain hyper by sending both the same bytes at the same times.
#[cfg(test)]
mod like_hyper {
    use std::fmt::Write as _;

    use futures::{StreamExt, stream};
    use hyper::service::service_fn;
    use parking_lot::Mutex;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};
    use proptest::test_runner::RngSeed;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    /// Longer than any exchange. The timeouts differ on purpose, see [`Http1::new`].
    const IDLE_MAX: Duration = Duration::from_secs(3_600);

    /// Duration of each step of a slow handler, long enough for a connection to start resting.
    const SLOW: Duration = Duration::from_millis(133);

    /// The connection's buffer sizes, per direction. None exceeds [`FIRST_READ_BYTES`], because
    /// hyper skips an unread body if a single read returns all of it, and otherwise closes the
    /// connection.
    const CAPACITIES: [usize; 3] = [64, 700, FIRST_READ_BYTES];

    /// A body that shows up in the log if the server mistakes it for a request.
    const SMUGGLED: &str = "GET /smuggled HTTP/1.1\r\n\r\n";

    /// Returns a request, whose path tells [`handle`] what to do.
    fn request() -> impl Strategy<Value = String> {
        let method = select(&["GET", "PUT", "PUT", "HEAD"]);
        let reading = select(&["read", "read", "read-late", "read-part", "ignore", "hold"]);
        let response = select(&["empty", "short", "short", "long", "slow", "stream"]);
        let ending = prop_oneof![
            20 => Just("1.1\r\n"),
            6 => Just("1.1\r\nexpect: 100-continue\r\n"),
            2 => Just("1.0\r\nconnection: keep-alive\r\n"),
            1 => select(&["1.0\r\n", "1.1\r\nconnection: close\r\n"]),
        ];
        let chunk = select(&[1, 1, 2, 200]).prop_map(|times| SMUGGLED.repeat(times));
        let body = prop_oneof![
            Just("\r\n".to_owned()),
            chunk.clone().prop_map(|it| format!("content-length: {}\r\n\r\n{it}", it.len())),
            (vec(chunk, 0..3), select(&["", "trailer: 1\r\n"])).prop_map(|(chunks, trailer)| {
                let mut encoded = "transfer-encoding: chunked\r\n\r\n".to_owned();
                chunks.iter().for_each(|it| _ = write!(encoded, "{:x}\r\n{it}\r\n", it.len()));
                encoded + "0\r\n" + trailer + "\r\n"
            }),
        ];
        (method, reading, response, ending, body).prop_map(
            |(method, reading, response, end, body)| {
                format!("{method} /{reading}/{response} HTTP/{end}{body}")
            },
        )
    }

    /// What the client does next.
    #[derive(Clone, Debug)]
    struct Step {
        pause_ms: u64,
        /// Maximum number of bytes to send; `None` to send the rest of the current request.
        sends: Option<usize>,
        reads: bool,
    }

    fn step() -> impl Strategy<Value = Step> {
        let pause_ms = select(&[10, 10, 50, 100, 110, 500]);
        let sends =
            prop::option::weighted(0.7, prop_oneof![0..20_usize, 0..200_usize, Just(9_999)]);
        (pause_ms, sends, prop::bool::weighted(0.7)).prop_map(|(pause_ms, sends, reads)| Step {
            pause_ms,
            sends,
            reads,
        })
    }

    #[derive(Clone, Debug)]
    struct Script {
        requests: Vec<String>,
        /// The position and new value of a byte to corrupt.
        damage: Option<(Index, u8)>,
        steps: Vec<Step>,
        capacity: usize,
        /// True if the client closes its side after its last byte.
        shuts_down: bool,
    }

    fn script() -> impl Strategy<Value = Script> {
        let requests = prop_oneof![9 => vec(request(), 1..6), 1 => vec(request(), 17..24)];
        let damage = prop::option::weighted(0.1, any::<(Index, u8)>());
        let shuts_down = prop::bool::weighted(0.2);
        (requests, damage, vec(step(), 0..24), select(&CAPACITIES), shuts_down).prop_map(
            |(requests, damage, steps, capacity, shuts_down)| Script {
                requests,
                damage,
                steps,
                capacity,
                shuts_down,
            },
        )
    }

    /// The request heads and bodies that the handler has received.
    type Log = Arc<Mutex<Vec<String>>>;

    async fn handle(request: Request, log: Log) -> Result<Response, Infallible> {
        let (head, mut body) = request.into_parts();
        log.lock().push(format!("{head:?}"));
        let read = |body: Body| {
            body.collect().map(move |read| {
                log.lock().push(format!("{:?}", read.map(|all| all.to_bytes())));
            })
        };
        let (reading, response) = head.uri.path().rsplit_once('/').unwrap_or_default();
        match reading {
            "/read" => read(body).await,
            "/read-late" => drop(tokio::spawn(sleep(SLOW).then(move |()| read(body)))),
            "/read-part" => drop((body.frame().await, body)),
            "/hold" => drop(tokio::spawn(sleep(SLOW).map(|()| drop(body)))),
            _ => drop(body),
        }
        let slowly = |chunk| sleep(SLOW).map(move |()| Ok::<_, Infallible>(chunk));
        Ok(Response::new(match response {
            "empty" => Body::empty(),
            "long" => "long".repeat(1_500).into(),
            "slow" => slowly("slow").await?.into(),
            "stream" => Body::from_stream(stream::iter(["one", "two"]).then(slowly)),
            _ => "short".into(),
        }))
    }

    struct Client {
        stream: DuplexStream,
        unsent: Bytes,
        shuts_down: bool,
        received: Vec<u8>,
        is_closed: bool,
    }

    impl Client {
        /// Sends and reads as much as possible without blocking. Returns whether any bytes were
        /// transferred.
        fn act(&mut self, sends: usize, reads: bool) -> bool {
            let piece = &self.unsent[..sends.min(self.unsent.len())];
            let sent = self.stream.write(piece).now_or_never().and_then(Result::ok).unwrap_or(0);
            self.unsent.advance(sent);
            if self.shuts_down && self.unsent.is_empty() {
                drop(self.stream.shutdown().now_or_never());
            }
            let before = self.received.len();
            if reads {
                let end = self.stream.read_to_end(&mut self.received).now_or_never();
                self.is_closed = end.is_some();
            }
            sent > 0 || self.received.len() > before
        }
    }

    /// Returns the requests that arrived, the lines of the responses, and whether the server closed.
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn play(script: &Script, is_plain: bool) -> (Vec<String>, Vec<String>, bool) {
        let (stream, server) = duplex(script.capacity);
        let log = Log::default();
        let written = log.clone();
        let call = move |request| handle(request, written.clone());
        if is_plain {
            let service = service_fn(move |it: Request<Incoming>| call(it.map(Body::new)));
            let mut builder = Builder::new();
            builder.max_buf_size(BUFFER_BYTES);
            tokio::spawn(builder.serve_connection(TokioIo::new(server), service));
        } else {
            tokio::spawn(Http1::new(server, Some(IDLE_MAX), call));
        }
        let mut bytes = script.requests.concat().into_bytes();
        if let Some((at, byte)) = script.damage {
            *at.get_mut(&mut bytes) = byte;
        }
        let unsent = bytes.into();
        let shuts_down = script.shuts_down;
        let mut client = Client { stream, unsent, shuts_down, received: vec![], is_closed: false };
        for Step { pause_ms, sends, reads } in &script.steps {
            sleep(Duration::from_millis(*pause_ms)).await;
            let mut rest_of_request = client.unsent.len();
            for later in script.requests.iter().rev() {
                if later.len() >= rest_of_request {
                    break;
                }
                rest_of_request -= later.len();
            }
            client.act(sends.unwrap_or(rest_of_request), *reads);
        }
        loop {
            sleep(Duration::from_secs(1)).await;
            if !client.act(usize::MAX, true) {
                break;
            }
        }
        // hyper rejects a malformed request using the previous request's HTTP version, which a
        // resting connection forgets.
        let received = String::from_utf8_lossy(&client.received)
            .replace("1.1 400 Bad Request\r\nconnection: close", "1.0 400 Bad Request");
        let lines = received.lines().filter(|line| !line.starts_with("date: "));
        (log.lock().clone(), lines.map(str::to_owned).collect(), client.is_closed)
    }

    proptest! {
        // The seed is fixed because plain hyper stalls in about one of 20,000 cases, leaving
        // requests in its buffer that `Http1` serves. Set PROPTEST_RNG_SEED and PROPTEST_CASES to
        // try other cases.
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::with_cases(1_000)
        })]

        #[test]
        fn the_same_bytes_give_the_same_requests_and_responses(script in script()) {
            prop_assert_eq!(play(&script, false), play(&script, true));
        }
    }
}
