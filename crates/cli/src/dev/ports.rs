//! Chooses the ports for `roster dev`, and checks that they are free before any node starts.
//! Without this check, a node whose port is in use would exit, and `roster dev` could mistake the
//! process on that port for the node that it had started.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::{Range, RangeInclusive};
use std::path::Path;

use crate::show::output::CommandError;

/// Range in which to search for free ports. It lies below the ephemeral ports that the OS assigns
/// to outgoing connections.
const RANGE: Range<u16> = 20_000..32_000;

const TRIES: usize = 100;

/// The API port and the peer port of node 1. Each further node uses the next higher API port and
/// peer port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ports {
    pub api: u16,
    pub peer: u16,
}

impl Ports {
    /// Returns an error if either port is 0, which would select free ports automatically. Call this
    /// when `dir` contains data from an earlier run. That data includes the nodes' addresses, so
    /// the ports must stay the same.
    pub fn require_fixed(self, dir: &Path) -> Result<(), CommandError> {
        for (flag, port) in [("--api-port", self.api), ("--peer-port", self.peer)] {
            if port == 0 {
                let problem = format!(
                    "0 selects any free ports, but the nodes with data in {} have stored each \
                     other's ports; specify the ports that they used before",
                    dir.display()
                );
                return Err(usage_error(flag, problem));
            }
        }
        Ok(())
    }

    /// Chooses ports for the given number of nodes. If a requested port is 0, free ports are picked
    /// automatically. The returned ports were free when checked, but are not reserved.
    ///
    /// # Errors
    /// [`CommandError::Usage`] if the ports overlap or exceed 65535; [`CommandError::Failed`] if
    /// one is in use.
    pub fn choose(requested: Self, nodes: u16) -> Result<Self, CommandError> {
        let api = port_range("--api-port", requested.api, nodes)?;
        let peer = port_range("--peer-port", requested.peer, nodes)?;
        let is_shared = |port: &u16| requested.api != 0 && api.contains(port);
        if let Some(port) = peer.clone().find(is_shared).filter(|_| requested.peer != 0) {
            let problem =
                format!("port {port} is already used by --api-port; choose a different port");
            return Err(usage_error("--peer-port", problem));
        }
        // Keep a listener bound to each port until all ports are chosen, so that none is chosen
        // twice.
        let mut held = Vec::new();
        for (flag, ports) in [("--api-port", api), ("--peer-port", peer)] {
            for port in ports {
                held.push(
                    listen(port)
                        .map_err(|e| CommandError::Failed(bind_error_message(flag, port, &e)))?,
                );
            }
        }
        let (api, more) = or_free(requested.api, nodes)?;
        held.extend(more);
        let (peer, _more) = or_free(requested.peer, nodes)?;
        Ok(Self { api, peer })
    }
}

/// Returns a range with one port per node, starting at port `first`. The range is empty if `first`
/// is 0. `flag` is the command-line option to mention in error messages.
#[expect(clippy::reversed_empty_ranges, reason = "it is empty")]
fn port_range(flag: &str, first: u16, nodes: u16) -> Result<RangeInclusive<u16>, CommandError> {
    if first == 0 {
        return Ok(1..=0);
    }
    let highest = u16::MAX - (nodes - 1);
    if first > highest {
        let problem = format!(
            "{first} is too high: {nodes} nodes need consecutive ports up to {}; use at most {highest}",
            u16::MAX
        );
        return Err(usage_error(flag, problem));
    }
    Ok(first..=first + (nodes - 1))
}

fn usage_error(flag: &str, problem: String) -> CommandError {
    CommandError::Usage(format!("{flag}: {problem}"))
}

fn bind_error_message(flag: &str, port: u16, e: &std::io::Error) -> String {
    match e.kind() {
        ErrorKind::AddrInUse => format!(
            "port {port} is in use (by another `roster dev`?); use {flag} to choose other ports, or \
             0 for any free ports"
        ),
        _ => format!("cannot listen on port {port}: {e}; use {flag} to choose others"),
    }
}

fn listen(port: u16) -> std::io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

/// Returns the requested port, unless it is 0. In that case, finds a range of free ports, one per
/// node, and returns the first port together with listeners that keep the range reserved.
fn or_free(requested: u16, nodes: u16) -> Result<(u16, Vec<TcpListener>), CommandError> {
    match requested {
        0 => find_free_range(nodes),
        requested => Ok((requested, Vec::new())),
    }
}

/// Returns the first of `count` consecutive free ports.
pub fn free_ports(count: u16) -> Result<u16, CommandError> {
    Ok(find_free_range(count)?.0)
}

fn find_free_range(count: u16) -> Result<(u16, Vec<TcpListener>), CommandError> {
    let port_range = |first: u16| {
        let all: std::io::Result<Vec<_>> = (first..first + count).map(listen).collect();
        Some((first, all.ok()?))
    };
    (0..TRIES)
        .find_map(|_| port_range(fastrand::u16(RANGE)))
        .ok_or_else(|| format!("cannot find {count} consecutive free ports in {RANGE:?}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(api: u16, peer: u16) -> String {
        match Ports::choose(Ports { api, peer }, 3) {
            Err(CommandError::Usage(e)) => format!("setting {e}"),
            Err(CommandError::Failed(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn zero_chooses_free_ports() {
        let ports = Ports::choose(Ports { api: 0, peer: 0 }, 3).expect("some are free");
        let api = ports.api..ports.api + 3;
        let peer = ports.peer..ports.peer + 3;
        assert!(!api.clone().any(|port| peer.contains(&port)), "{ports:?}");
        assert!(api.chain(peer).all(|port| port > 1_024), "{ports:?}");
    }

    #[test]
    fn impossible_ports_are_invalid_settings() {
        let error = rejection(65_534, 0);
        assert!(
            error.starts_with("setting --api-port: 65534") && error.contains("65533"),
            "{error}"
        );
        assert!(rejection(0, u16::MAX).starts_with("setting --peer-port"));
        assert!(rejection(7_401, 7_403).contains("port 7403 is already used by --api-port"));
    }

    #[test]
    fn the_error_for_a_port_in_use_names_the_flag() {
        let held = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = held.local_addr().expect("its address").port();
        let error = rejection(port, 0);
        assert!(error.contains(&format!("port {port} is in use")), "{error}");
        assert!(error.contains("--api-port"), "{error}");
    }
}
