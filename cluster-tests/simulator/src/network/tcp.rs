//! A model of TCP: ordered streams with a handshake, a window, retransmissions, keep-alive probes
//! and resets. Acknowledgements are not modelled: a sender knows immediately what has arrived.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::ReadBuf;

use super::{Impairment, Trap, address};
use crate::{Host, Process, STEP, Trace};

/// The maximum number of unread bytes in each direction of a connection.
const WINDOW_BYTES: usize = 256 * 1024;

/// The time that data spends in the queue of a route with limited bandwidth, in milliseconds. Its
/// socket counts that data as sent.
const QUEUED_MS: usize = 100;

/// Like [`QUEUED_MS`], for an [`Impairment::Uplink`].
const UPLINK_QUEUED_MS: usize = 400;

/// The initial retransmission timeout, the same as in Linux. It doubles with each loss.
const RETRANSMIT_MIN: Duration = Duration::from_millis(200);

/// The maximum retransmission timeout. Linux goes up to two minutes, which would only make runs
/// longer.
const RETRANSMIT_MAX: Duration = Duration::from_millis(1_600);

/// The default time for which a packet can stay undelivered before its connection fails. A process
/// can override this timeout for each socket.
const STALL_LIMIT: Duration = Duration::from_secs(120);

/// How often idle sockets are checked for a due keep-alive probe, in milliseconds.
const PROBES_EVERY_MS: u128 = 250;

/// The start of the ephemeral port range.
const EPHEMERAL_PORTS: u16 = 32_768;

/// Identifies one end of a connection. The connecting end has an even number, and the accepting end
/// has the following odd number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SocketId(u64);

impl SocketId {
    fn peer(self) -> Self {
        Self(self.0 ^ 1)
    }

    fn is_caller(self) -> bool {
        self.0.is_multiple_of(2)
    }
}

enum Payload {
    Syn,
    SynAck,
    Data(Vec<u8>),
    Probe,
    Fin,
    Reset,
}

struct Packet {
    payload: Payload,
    sent: Duration,
    /// The time of the next delivery attempt.
    due: Duration,
    /// The retransmission delay to apply if the next attempt is lost.
    backoff: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Connecting,
    Open,
    Failed(ErrorKind),
    Closed,
}

struct Socket {
    host: Host,
    address: SocketAddr,
    /// The process that owns the socket. `None` until a listener has accepted the connection.
    owner: Option<Process>,
    state: State,
    sending: VecDeque<Packet>,
    /// Bytes that this socket has written and its peer has not read.
    unread_bytes: usize,
    is_shut_down: bool,
    received: Vec<u8>,
    has_received_fin: bool,
    last_heard: Duration,
    /// Keep-alive settings: the idle time before a probe is sent, and the probe's timeout.
    keep_alive: Option<(Duration, Duration)>,
    stall_limit: Duration,
    unsent_bytes_max: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    fn new(address: SocketAddr, owner: Option<Process>) -> Self {
        let IpAddr::V4(ip) = address.ip() else { panic!("{address} is not a simulated host") };
        Self {
            host: ip.octets()[3].into(),
            address,
            owner,
            state: State::Connecting,
            sending: VecDeque::new(),
            unread_bytes: 0,
            is_shut_down: false,
            received: Vec::new(),
            has_received_fin: false,
            last_heard: Duration::ZERO,
            keep_alive: None,
            stall_limit: STALL_LIMIT,
            unsent_bytes_max: WINDOW_BYTES,
            reader: None,
            writer: None,
        }
    }

    fn fail(&mut self, error: ErrorKind) {
        self.sending.clear();
        if matches!(self.state, State::Connecting | State::Open) {
            self.state = State::Failed(error);
        }
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    fn check(&self) -> io::Result<()> {
        match self.state {
            State::Connecting | State::Open => Ok(()),
            State::Failed(error) => Err(error.into()),
            State::Closed => Err(ErrorKind::NotConnected.into()),
        }
    }

    fn is_finished(&self) -> bool {
        self.sending.is_empty() && (self.state == State::Closed || self.owner.is_none())
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

fn wait<T>(waker: &mut Option<Waker>, cx: &Context<'_>) -> Poll<T> {
    *waker = Some(cx.waker().clone());
    Poll::Pending
}

struct Port {
    owner: Process,
    backlog: VecDeque<SocketId>,
    acceptor: Option<Waker>,
}

type Routes = Box<dyn Fn(Host, Host) -> bool>;

#[derive(Default)]
pub(crate) struct Network {
    now: Duration,
    last_id: u64,
    sockets: BTreeMap<SocketId, Socket>,
    /// The time at which each [`Impairment::Uplink`] has sent all that is in its queue.
    uplinks_free_at: BTreeMap<Host, Duration>,
    /// The sockets that may have packets in flight.
    busy: BTreeSet<SocketId>,
    ports: BTreeMap<SocketAddr, Port>,
    powerless: BTreeSet<Host>,
    pub(super) impairments: BTreeMap<u64, (Impairment, Routes)>,
    pub(super) traps: BTreeMap<u64, Trap>,
    pub(super) names: BTreeMap<String, Host>,
}

/// Socket operations, called by the simulated processes.
impl Network {
    /// Starts listening and returns the bound address. Port 0 is replaced by an ephemeral port.
    pub fn listen(&mut self, owner: Process, mut address: SocketAddr) -> io::Result<SocketAddr> {
        if address.port() == 0 {
            address.set_port(EPHEMERAL_PORTS | self.next_id() as u16);
        }
        if self.ports.contains_key(&address) {
            return Err(ErrorKind::AddrInUse.into());
        }
        self.ports.insert(address, Port { owner, backlog: VecDeque::new(), acceptor: None });
        Ok(address)
    }

    pub fn stop_listening(&mut self, owner: Process, address: SocketAddr) {
        let owned = self.ports.extract_if(address..=address, |_, port| port.owner == owner);
        for id in owned.flat_map(|(_, port)| port.backlog).collect::<Vec<_>>() {
            self.close(id);
        }
    }

    pub fn poll_accept(
        &mut self,
        at: SocketAddr,
        cx: &Context<'_>,
    ) -> Poll<(SocketId, SocketAddr)> {
        let Some(port) = self.ports.get_mut(&at) else { return Poll::Pending };
        match port.backlog.pop_front() {
            Some(id) => Poll::Ready((id, self.socket(id.peer()).address)),
            None => wait(&mut port.acceptor, cx),
        }
    }

    pub fn connect(&mut self, host: Host, owner: Process, to: SocketAddr) -> SocketId {
        let number = self.next_id();
        let id = SocketId(number * 2);
        let from = address(host, EPHEMERAL_PORTS | number as u16);
        self.sockets.insert(id, Socket::new(from, Some(owner)));
        self.sockets.insert(id.peer(), Socket::new(to, None));
        self.send(id, Payload::Syn);
        id
    }

    pub fn poll_connected(&mut self, id: SocketId, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let socket = self.own_socket(id)?;
        match socket.state {
            State::Connecting => wait(&mut socket.reader, cx),
            _ => Poll::Ready(socket.check()),
        }
    }

    pub fn poll_peek(
        &mut self,
        id: SocketId,
        cx: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        let socket = self.own_socket(id)?;
        if socket.received.is_empty() && !socket.has_received_fin {
            socket.check()?;
            return wait(&mut socket.reader, cx);
        }
        let count = socket.received.len().min(buffer.remaining());
        buffer.put_slice(&socket.received[..count]);
        Poll::Ready(Ok(count))
    }

    /// Removes bytes that [`Self::poll_peek`] has returned.
    pub fn consume(&mut self, id: SocketId, count: usize) {
        self.socket(id).received.drain(..count);
        let sender = self.socket(id.peer());
        sender.unread_bytes -= count;
        wake(&mut sender.writer);
    }

    pub fn poll_write(
        &mut self,
        id: SocketId,
        cx: &Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let now = self.now;
        self.own_socket(id)?.check()?;
        let uplink = self.uplink(id);
        let queued = self.bandwidth(id).map(|per_ms| per_ms * QUEUED_MS);
        let queued =
            queued.or(uplink.map(|per_ms| per_ms * UPLINK_QUEUED_MS)).unwrap_or(WINDOW_BYTES);
        let socket = self.socket(id);
        let window = WINDOW_BYTES.min(socket.unsent_bytes_max + queued);
        if socket.is_shut_down {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        if socket.unread_bytes >= window {
            return wait(&mut socket.writer, cx);
        }
        let bytes = &bytes[..bytes.len().min(window - socket.unread_bytes)];
        socket.unread_bytes += bytes.len();
        match socket.sending.back_mut() {
            Some(Packet { payload: Payload::Data(data), sent, .. })
                if *sent == now && uplink.is_none() =>
            {
                data.extend_from_slice(bytes);
            }
            _ => self.send(id, Payload::Data(bytes.to_vec())),
        }
        Poll::Ready(Ok(bytes.len()))
    }

    pub fn shut_down(&mut self, id: SocketId) {
        let Ok(socket) = self.own_socket(id) else { return };
        if socket.state == State::Open && !std::mem::replace(&mut socket.is_shut_down, true) {
            self.send(id, Payload::Fin);
        }
    }

    pub fn close(&mut self, id: SocketId) {
        let Ok(socket) = self.own_socket(id) else { return };
        match socket.state {
            State::Connecting => socket.sending.clear(),
            State::Open if socket.received.is_empty() => self.shut_down(id),
            State::Open => self.send(id, Payload::Reset),
            State::Failed(_) | State::Closed => {}
        }
        self.socket(id).state = State::Closed;
        // The next step removes the connection if both ends are finished.
        self.busy.insert(id);
    }

    pub fn is_closed_by_peer(&mut self, id: SocketId) -> bool {
        !self.own_socket(id).is_ok_and(|it| it.state == State::Open && !it.has_received_fin)
    }

    pub fn keep_alive(&mut self, id: SocketId, every: Duration, timeout: Duration) {
        if let Ok(socket) = self.own_socket(id) {
            socket.keep_alive = Some((every, timeout));
        }
    }

    pub fn limit_stalls(&mut self, id: SocketId, limit: Duration) {
        if let Ok(socket) = self.own_socket(id) {
            socket.stall_limit = limit;
        }
    }

    pub fn limit_unsent(&mut self, id: SocketId, bytes: usize) {
        if let Ok(socket) = self.own_socket(id) {
            socket.unsent_bytes_max = bytes;
        }
    }

    /// Returns the socket, or an error if it is closed. The error can occur when the socket's
    /// process has exited, but some of the process's tasks have not been dropped yet.
    fn own_socket(&mut self, id: SocketId) -> io::Result<&mut Socket> {
        let socket = self.sockets.get_mut(&id).filter(|socket| socket.state != State::Closed);
        socket.ok_or_else(|| ErrorKind::NotConnected.into())
    }
}

/// Control operations, called by the simulator.
impl Network {
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn close_all_of(&mut self, process: Process) {
        self.ports.retain(|_, port| port.owner != process);
        for id in self.find(|socket| socket.owner == Some(process)) {
            self.close(id);
        }
    }

    pub fn power_on(&mut self, host: Host) {
        self.powerless.remove(&host);
    }

    pub fn power_off(&mut self, host: Host) {
        self.powerless.insert(host);
        for id in self.find(|socket| socket.host == host && socket.owner.is_some()) {
            self.socket(id).fail(ErrorKind::NotConnected);
        }
    }

    pub fn reset(&mut self, a: Host, b: Host) {
        for id in self.find(|socket| socket.host == a) {
            if self.socket(id.peer()).host == b {
                self.socket(id).fail(ErrorKind::ConnectionReset);
                self.socket(id.peer()).fail(ErrorKind::ConnectionReset);
            }
        }
    }

    /// Delivers the packets that are due at `now`.
    pub fn step(&mut self, now: Duration, trace: &mut Trace) {
        self.now = now;
        if now.as_millis().is_multiple_of(PROBES_EVERY_MS) {
            let is_due =
                |it: &Socket| it.keep_alive.is_some_and(|(every, _)| it.last_heard + every <= now);
            for id in self.find(|it| it.state == State::Open && it.sending.is_empty() && is_due(it))
            {
                self.send(id, Payload::Probe);
            }
        }
        for id in std::mem::take(&mut self.busy) {
            if !self.sockets.contains_key(&id) {
                continue;
            }
            while let Some(payload) = self.next_arrival(id) {
                // Packet sizes are not recorded, because a node's status contains its real memory
                // usage and CPU time, which vary between runs.
                trace.record_packet((now, id, std::mem::discriminant(&payload)));
                self.receive(id.peer(), payload);
            }
            if !self.socket(id).sending.is_empty() {
                self.busy.insert(id);
            } else if self.socket(id).is_finished() && self.socket(id.peer()).is_finished() {
                self.sockets.remove(&id);
                self.sockets.remove(&id.peer());
            }
        }
    }

    fn socket(&mut self, id: SocketId) -> &mut Socket {
        self.sockets.get_mut(&id).expect("both ends of a connection are removed together")
    }

    fn find(&self, is_wanted: impl Fn(&Socket) -> bool) -> Vec<SocketId> {
        self.sockets.iter().filter(|(_, socket)| is_wanted(socket)).map(|(id, _)| *id).collect()
    }

    /// Returns the hosts of a socket and of its peer.
    fn route(&self, id: SocketId) -> (Host, Host) {
        (self.sockets[&id].host, self.sockets[&id.peer()].host)
    }

    fn impairments_of(&self, id: SocketId) -> impl Iterator<Item = Impairment> {
        let affecting = self.impairments.values().filter(move |(_, is_affected)| {
            let (from, to) = self.route(id);
            is_affected(from, to)
        });
        affecting.map(|(impairment, _)| *impairment)
    }

    /// Returns the number of bytes that the socket delivers per millisecond, if that is limited.
    fn bandwidth(&self, id: SocketId) -> Option<usize> {
        let limits = self.impairments_of(id).filter_map(|impairment| match impairment {
            Impairment::Bandwidth(per_ms) => Some(per_ms),
            _ => None,
        });
        limits.min()
    }

    /// Returns the bandwidth that the socket shares with the others of its host, if that is limited.
    fn uplink(&self, id: SocketId) -> Option<usize> {
        self.impairments_of(id).find_map(|impairment| match impairment {
            Impairment::Uplink(per_ms) => Some(per_ms),
            _ => None,
        })
    }

    /// Queues a packet at its host's uplink, and returns the time at which it has left the host.
    fn leave_host(&mut self, id: SocketId, payload: &Payload) -> Duration {
        let Some(per_ms) = self.uplink(id) else { return self.now };
        let bytes = if let Payload::Data(data) = payload { data.len() } else { 0 };
        let free_at = self.uplinks_free_at.entry(self.sockets[&id].host).or_default();
        *free_at = self.now.max(*free_at) + Duration::from_micros((bytes * 1_000 / per_ms) as u64);
        *free_at
    }

    fn send(&mut self, id: SocketId, payload: Payload) {
        let left = self.leave_host(id, &payload);
        let delays = self.impairments_of(id).map(|impairment| match impairment {
            Impairment::Delay(delay) => delay,
            Impairment::Jitter(delay) => delay.mul_f64(fastrand::f64()),
            _ => Duration::ZERO,
        });
        let sent = self.now;
        let due = left + STEP + delays.sum();
        self.socket(id).sending.push_back(Packet { payload, sent, due, backoff: RETRANSMIT_MIN });
        self.busy.insert(id);
    }

    /// Removes and returns the socket's oldest packet if it arrives in this step.
    fn next_arrival(&mut self, id: SocketId) -> Option<Payload> {
        let now = self.now;
        self.socket(id).sending.front().filter(|packet| packet.due <= now)?;
        if !self.is_lost(id) {
            return if self.is_held(id) { None } else { self.take_oldest(id) };
        }
        let socket = self.socket(id);
        let packet = socket.sending.front_mut()?;
        packet.due = now + packet.backoff;
        packet.backoff = RETRANSMIT_MAX.min(packet.backoff * 2);
        let limit = match (&packet.payload, socket.keep_alive) {
            (Payload::Probe, Some((_, timeout))) => timeout.min(socket.stall_limit),
            _ => socket.stall_limit,
        };
        if packet.sent + limit <= now {
            socket.fail(ErrorKind::TimedOut);
        }
        None
    }

    /// Removes the socket's oldest packet, or as much of its data as the bandwidth allows in a step.
    fn take_oldest(&mut self, id: SocketId) -> Option<Payload> {
        let next_step = self.now + STEP;
        let bandwidth = self.bandwidth(id);
        let sending = &mut self.socket(id).sending;
        let Some(per_ms) = bandwidth else { return Some(sending.pop_front()?.payload) };
        let payload = match &mut sending.front_mut()?.payload {
            Payload::Data(data) if data.len() > per_ms => {
                Payload::Data(data.drain(..per_ms).collect())
            }
            _ => sending.pop_front()?.payload,
        };
        if let Some(next) = sending.front_mut() {
            next.due = next.due.max(next_step);
        }
        Some(payload)
    }

    /// Returns the data in the socket's oldest packet, which is empty for a control packet.
    fn oldest_data(&self, id: SocketId) -> &[u8] {
        match self.sockets[&id].sending.front() {
            Some(Packet { payload: Payload::Data(data), .. }) => data,
            _ => &[],
        }
    }

    fn is_lost(&self, id: SocketId) -> bool {
        self.powerless.contains(&self.route(id).1)
            || self.impairments_of(id).any(|impairment| match impairment {
                Impairment::Cut => true,
                Impairment::Loss(share) => fastrand::f64() < share,
                Impairment::Filter => id.is_caller(),
                Impairment::Mtu(bytes) => self.oldest_data(id).len() > bytes,
                Impairment::Delay(_)
                | Impairment::Jitter(_)
                | Impairment::Rejection
                | Impairment::Bandwidth(_)
                | Impairment::Uplink(_) => false,
            })
    }

    /// Returns whether the socket's oldest packet is being held back by a [`Trap`], a rule that
    /// intercepts matching requests.
    fn is_held(&mut self, id: SocketId) -> bool {
        if self.traps.is_empty() || !id.is_caller() {
            return false;
        }
        let route = self.route(id);
        let data = self.oldest_data(id);
        let catches = |trap: &Trap| {
            let pattern = trap.pattern.as_bytes();
            trap.caught.is_none()
                && trap.route == route
                && data.windows(pattern.len()).any(|it| it == pattern)
        };
        let is_caught = self.traps.values().any(|trap| trap.caught == Some(id));
        let holds = |trap: &Trap| if is_caught { trap.caught == Some(id) } else { catches(trap) };
        let holder = self.traps.iter().find(|(_, trap)| holds(trap)).map(|(key, _)| *key);
        let Some(trap) = holder.and_then(|key| self.traps.get_mut(&key)) else { return false };
        trap.caught = Some(id);
        let is_held = trap.passes == 0;
        trap.passes = trap.passes.saturating_sub(1);
        is_held
    }

    fn receive(&mut self, id: SocketId, payload: Payload) {
        let now = self.now;
        self.socket(id.peer()).last_heard = now;
        let socket = self.socket(id);
        socket.last_heard = now;
        wake(&mut socket.reader);
        match (payload, socket.state) {
            (Payload::Syn, _) => self.admit(id),
            (Payload::Reset, State::Connecting) => socket.fail(ErrorKind::ConnectionRefused),
            (Payload::Reset, _) => socket.fail(ErrorKind::ConnectionReset),
            (Payload::Fin, _) => socket.has_received_fin = socket.state == State::Open,
            (_, State::Failed(_) | State::Closed) => self.send(id, Payload::Reset),
            (Payload::SynAck, _) => socket.state = State::Open,
            (Payload::Data(data), _) => socket.received.extend_from_slice(&data),
            (Payload::Probe, _) => {}
        }
    }

    /// Handles a SYN: queues the connection at the listening port, or resets it.
    fn admit(&mut self, id: SocketId) {
        let is_rejected = self.impairments_of(id.peer()).any(|it| it == Impairment::Rejection);
        let address = self.socket(id).address;
        let Some(port) = self.ports.get_mut(&address).filter(|_| !is_rejected) else {
            return self.send(id, Payload::Reset);
        };
        port.backlog.push_back(id);
        wake(&mut port.acceptor);
        let owner = Some(port.owner);
        let socket = self.socket(id);
        socket.owner = owner;
        socket.state = State::Open;
        self.send(id, Payload::SynAck);
    }
}
