//! The simulated network between the hosts, and its faults. A packet takes one millisecond to
//! arrive unless its route is impaired.

mod tcp;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::time::sleep;

pub(crate) use tcp::{Network, SocketId};

use crate::{Host, STEP, with};

/// Returns the address of a port on a host.
pub fn address(host: Host, port: u16) -> SocketAddr {
    (Ipv4Addr::new(127, 0, 1, host.try_into().expect("at most 256 hosts")), port).into()
}

/// Makes `name` resolve to `host`. Passing `None` removes the name, so that lookups fail again.
pub fn set_name(name: &str, host: Option<Host>) {
    with(|simulation| match host {
        Some(host) => simulation.network.names.insert(name.into(), host),
        None => simulation.network.names.remove(name),
    });
}

/// Resolves a `HOST:PORT` string to a socket address.
pub(crate) fn look_up(authority: &str) -> Option<SocketAddr> {
    authority.parse().ok().or_else(|| {
        let (name, port) = authority.rsplit_once(':')?;
        let host = with(|simulation| simulation.network.names.get(name).copied())?;
        Some(address(host, port.parse().ok()?))
    })
}

/// A network fault on the route from one host to another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Impairment {
    /// All packets are dropped. TCP retransmits them, so they may arrive long after the fault has
    /// ended.
    Cut,
    /// This fraction of the packets is dropped, and later retransmitted.
    Loss(f64),
    /// Each packet is delayed by this duration.
    Delay(Duration),
    /// Each packet is delayed by a random duration up to this maximum.
    Jitter(Duration),
    /// New connections are refused, as a firewall would do.
    Rejection,
    /// Packets are dropped on the connections that the first host has opened, as by a firewall at
    /// the ports of the second host. Connections that the second host has opened work.
    Filter,
    /// Packets with more than this number of bytes are dropped, as with a wrong MTU.
    Mtu(usize),
    /// Each connection delivers at most this number of bytes per millisecond.
    Bandwidth(usize),
    /// All connections of the first host share this number of bytes per millisecond. Small messages
    /// wait in one long queue with the large ones.
    Uplink(usize),
}

/// A guard for an active [`Impairment`]. Dropping the guard removes the impairment.
#[derive(Debug)]
#[must_use]
pub struct Impaired(u64);

/// Impairs the routes for which `is_affected(from, to)` is true.
pub fn impair(
    impairment: Impairment,
    is_affected: impl Fn(Host, Host) -> bool + 'static,
) -> Impaired {
    with(|simulation| {
        let id = simulation.network.next_id();
        simulation.network.impairments.insert(id, (impairment, Box::new(is_affected)));
        Impaired(id)
    })
}

impl Drop for Impaired {
    fn drop(&mut self) {
        drop(with(|simulation| simulation.network.impairments.remove(&self.0)));
    }
}

/// Resets both ends of every connection between two hosts, and drops the data in flight.
pub fn reset(a: Host, b: Host) {
    with(|simulation| simulation.network.reset(a, b));
}

/// A rule that tells the simulated network which request to intercept for a [`HeldRequest`]. Once a
/// request matches, the rule also records the socket that sent it.
#[derive(Debug)]
struct Trap {
    route: (Host, Host),
    pattern: String,
    /// The socket that sent the matching request, once there is one.
    caught: Option<SocketId>,
    /// The number of packets from the `caught` socket that may still be delivered.
    passes: usize,
}

/// A guard for a request that the network holds back, together with all later data on the same
/// connection. Dropping the guard releases the data.
#[derive(Debug)]
#[must_use]
pub struct HeldRequest(u64);

/// Holds back the next request that contains `pattern` and is sent from the host `caller` to the
/// host `called`.
pub fn hold_request(caller: Host, called: Host, pattern: &str) -> HeldRequest {
    let trap = Trap { route: (caller, called), pattern: pattern.into(), caught: None, passes: 0 };
    with(|simulation| {
        let id = simulation.network.next_id();
        simulation.network.traps.insert(id, trap);
        HeldRequest(id)
    })
}

impl HeldRequest {
    fn trap<T>(&self, act: impl FnOnce(&mut Trap) -> T) -> T {
        with(|simulation| act(simulation.network.traps.get_mut(&self.0).expect("it is set")))
    }

    /// Waits until a matching request has been sent and intercepted.
    pub async fn caught(&self) {
        while self.trap(|trap| trap.caught.is_none()) {
            sleep(STEP).await;
        }
    }

    /// Delivers the request, but keeps holding back later data on its connection. The receiving
    /// host therefore cannot tell yet whether the caller has given up.
    pub fn deliver(&self) {
        self.trap(|trap| trap.passes = 1);
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        with(|simulation| simulation.network.traps.remove(&self.0));
    }
}
