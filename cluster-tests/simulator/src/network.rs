//! The network between the hosts, and its faults. A packet takes a millisecond unless its route is
//! impaired.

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

/// Gives a name to a host. With `None`, look-ups of the name fail again.
pub fn set_name(name: &str, host: Option<Host>) {
    with(|simulation| match host {
        Some(host) => simulation.network.names.insert(name.into(), host),
        None => simulation.network.names.remove(name),
    });
}

/// Returns the address of `HOST:PORT`.
pub(crate) fn look_up(authority: &str) -> Option<SocketAddr> {
    authority.parse().ok().or_else(|| {
        let (name, port) = authority.rsplit_once(':')?;
        let host = with(|simulation| simulation.network.names.get(name).copied())?;
        Some(address(host, port.parse().ok()?))
    })
}

/// A fault of a route.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Impairment {
    /// No packet arrives. TCP sends it again, so it may arrive long after the fault has ended.
    Cut,
    /// This share of the packets is lost, and sent again.
    Loss(f64),
    /// Each packet takes this much longer.
    Delay(Duration),
    /// Each packet takes a random time up to this much longer.
    Jitter(Duration),
    /// New connections are refused, as by a firewall.
    Rejection,
}

/// An [`Impairment`] in force. Dropping this value ends it.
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

/// Resets both ends of the connections between two hosts, and drops the data that is on its way.
pub fn reset(a: Host, b: Host) {
    with(|simulation| simulation.network.reset(a, b));
}

/// Waits for a request that is to be held up. The network's side of a [`HeldRequest`].
#[derive(Debug)]
struct Trap {
    route: (Host, Host),
    text: String,
    /// The socket that has sent the request.
    caught: Option<SocketId>,
    /// The number of packets of that socket that may pass.
    passes: usize,
}

/// A request that the network holds up, with all that follows it on its connection. Dropping this
/// value lets everything pass.
#[derive(Debug)]
#[must_use]
pub struct HeldRequest(u64);

/// Holds up the next request from `caller` to `called` that contains `text`.
pub fn hold_request(caller: Host, called: Host, text: &str) -> HeldRequest {
    let trap = Trap { route: (caller, called), text: text.into(), caught: None, passes: 0 };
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

    /// Waits until the request was sent.
    pub async fn caught(&self) {
        while self.trap(|trap| trap.caught.is_none()) {
            sleep(STEP).await;
        }
    }

    /// Lets the request pass, but not what follows it. So the called host does not learn yet
    /// whether the caller has given up.
    pub fn deliver(&self) {
        self.trap(|trap| trap.passes = 1);
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        with(|simulation| simulation.network.traps.remove(&self.0));
    }
}
