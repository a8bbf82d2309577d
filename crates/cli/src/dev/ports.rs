//! Chooses the ports of `roster dev`, and checks that they are free before any node starts. A node
//! whose port is in use would exit, and `roster dev` could mistake another cluster's node on that
//! port for its own.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::{Range, RangeInclusive};
use std::path::Path;

use crate::show::output::CommandError;

/// Range in which to search for free ports. It lies below the ephemeral ports that the OS assigns
/// to outgoing connections.
const RANGE: Range<u16> = 20_000..32_000;

const TRIES: usize = 100;

/// The first API port and the first peer port; each further node uses the next port of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ports {
    pub api: u16,
    pub peer: u16,
}

impl Ports {
    /// Fails if either port is 0, which means "any free ports". Call this when `dir` has data
    /// from an earlier run: the nodes have stored each other's addresses, so their ports must stay
    /// the same.
    pub fn must_be_given(self, dir: &Path) -> Result<(), CommandError> {
        for (flag, port) in [("--api-port", self.api), ("--peer-port", self.peer)] {
            if port == 0 {
                let problem = format!(
                    "0 means free ports, but the nodes with data in {} know each other by their \
                     ports; give the ones they had",
                    dir.display()
                );
                return Err(wrong(flag, problem));
            }
        }
        Ok(())
    }

    /// Chooses ports for `nodes` nodes. A 0 in `asked` means any free ports. The returned ports
    /// were free when checked, but are not reserved.
    ///
    /// # Errors
    /// [`CommandError::Usage`] if the ports overlap or exceed 65535; [`CommandError::Failed`] if
    /// one is in use.
    pub fn choose(asked: Self, nodes: u16) -> Result<Self, CommandError> {
        let api = row("--api-port", asked.api, nodes)?;
        let peer = row("--peer-port", asked.peer, nodes)?;
        let is_shared = |port: &u16| asked.api != 0 && api.contains(port);
        if let Some(port) = peer.clone().find(is_shared).filter(|_| asked.peer != 0) {
            let problem = format!("port {port} is already used by --api-port; choose others");
            return Err(wrong("--peer-port", problem));
        }
        // Keep a listener bound to each port until all ports are chosen, so that none is chosen
        // twice.
        let mut held = Vec::new();
        for (flag, ports) in [("--api-port", api), ("--peer-port", peer)] {
            for port in ports {
                held.push(listen(port).map_err(|e| CommandError::Failed(taken(flag, port, &e)))?);
            }
        }
        let (api, more) = or_free(asked.api, nodes)?;
        held.extend(more);
        let (peer, _more) = or_free(asked.peer, nodes)?;
        Ok(Self { api, peer })
    }
}

/// Returns `nodes` consecutive ports starting at `first`, or an empty range if `first` is 0. `flag`
/// names the option in error messages.
#[expect(clippy::reversed_empty_ranges, reason = "it is empty")]
fn row(flag: &str, first: u16, nodes: u16) -> Result<RangeInclusive<u16>, CommandError> {
    if first == 0 {
        return Ok(1..=0);
    }
    let highest = u16::MAX - (nodes - 1);
    if first > highest {
        let problem = format!(
            "{first} is too high: {nodes} nodes need consecutive ports up to {}; use at most {highest}",
            u16::MAX
        );
        return Err(wrong(flag, problem));
    }
    Ok(first..=first + (nodes - 1))
}

fn wrong(flag: &str, problem: String) -> CommandError {
    CommandError::Usage(format!("{flag}: {problem}"))
}

fn taken(flag: &str, port: u16, e: &std::io::Error) -> String {
    match e.kind() {
        ErrorKind::AddrInUse => format!(
            "port {port} is in use (by another `roster dev`?); use {flag} to choose others, 0 for \
             free ones"
        ),
        _ => format!("cannot listen on port {port}: {e}; use {flag} to choose others"),
    }
}

fn listen(port: u16) -> std::io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

/// Returns the requested port. For 0, returns the first of several consecutive free ports, with the
/// listeners that keep them reserved.
fn or_free(asked: u16, nodes: u16) -> Result<(u16, Vec<TcpListener>), CommandError> {
    match asked {
        0 => free_row(nodes),
        asked => Ok((asked, Vec::new())),
    }
}

/// Returns the first of `count` consecutive free ports.
pub fn free_ports(count: u16) -> Result<u16, CommandError> {
    Ok(free_row(count)?.0)
}

fn free_row(count: u16) -> Result<(u16, Vec<TcpListener>), CommandError> {
    let row = |first: u16| {
        let all: std::io::Result<Vec<_>> = (first..first + count).map(listen).collect();
        Some((first, all.ok()?))
    };
    (0..TRIES)
        .find_map(|_| row(fastrand::u16(RANGE)))
        .ok_or_else(|| format!("found no {count} consecutive free ports in {RANGE:?}").into())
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
