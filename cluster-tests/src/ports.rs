//! Addresses for nodes. On Linux, each cluster has its own loopback address, and its ports are
//! below the ephemeral range, so that no outgoing connection takes a node's port while the node is
//! down. On other systems, the OS picks the ports.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns a loopback address that most likely no other cluster on this machine uses.
pub fn own_host() -> IpAddr {
    static CLUSTERS: AtomicU32 = AtomicU32::new(1);
    let count = CLUSTERS.fetch_add(1, Ordering::Relaxed);
    let mixed = (std::process::id() << 7).wrapping_add(count).wrapping_mul(0x9e37_79b1) >> 8;
    let [_, a, b, c] = mixed.to_be_bytes();
    let candidate = IpAddr::V4(Ipv4Addr::new(127, a, b, c.clamp(2, 250)));
    match TcpListener::bind((candidate, 0)) {
        Ok(_) => candidate,
        Err(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
    }
}

/// Start and size of the port range for nodes. It ends below Linux's ephemeral ports, which begin
/// at 32768.
const PORTS_FROM: u32 = 10_000;
const PORTS: u32 = 20_000;

/// Returns `count` addresses with free ports on `host`. The ports are not reserved: if another
/// process binds one first, the node fails to start.
pub fn free(host: IpAddr, count: usize) -> Vec<SocketAddr> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let next = |_| {
        if host == Ipv4Addr::LOCALHOST {
            0
        } else {
            (PORTS_FROM + NEXT.fetch_add(1, Ordering::Relaxed) % PORTS) as u16
        }
    };
    let free = (0..PORTS).filter_map(|n| TcpListener::bind((host, next(n))).ok());
    let taken: Vec<_> = free.take(count).collect();
    assert_eq!(taken.len(), count, "free ports on {host}");
    taken.iter().map(|listener| listener.local_addr().expect("an address")).collect()
}
