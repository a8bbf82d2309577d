//! A UDP socket that replies from the address on which each query arrived. When bound to `0.0.0.0`,
//! the kernel would otherwise pick the source address by route, and resolvers drop responses from
//! an unexpected address.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

pub(super) struct Udp(UdpSocket);

/// The client and local addresses of a query.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub client: SocketAddr,
    /// The local address on which the query arrived, or `None` if the socket is bound to a single
    /// address.
    local: Option<LocalAddress>,
}

#[derive(Clone, Copy)]
enum LocalAddress {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl Udp {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address).await?;
        match address {
            _ if !address.ip().is_unspecified() => {}
            SocketAddr::V4(_) => setsockopt(&socket, Ipv4PacketInfo, &true)?,
            SocketAddr::V6(_) => setsockopt(&socket, Ipv6RecvPacketInfo, &true)?,
        }
        Ok(Self(socket))
    }

    /// Returns a buffer for a packet's control messages (ancillary data).
    pub fn control_buffer() -> Vec<u8> {
        nix::cmsg_space!(in6_pktinfo)
    }

    /// Receives a packet, and returns its size and its source and destination addresses.
    pub async fn receive(
        &self,
        packet: &mut [u8],
        control: &mut [u8],
    ) -> io::Result<(usize, Route)> {
        let receive = || {
            let mut parts = [IoSliceMut::new(packet)];
            let got = recvmsg::<SockaddrStorage>(
                self.0.as_raw_fd(),
                &mut parts,
                Some(control),
                MsgFlags::empty(),
            )?;
            let client = got.address.and_then(|it| {
                let v4 = it.as_sockaddr_in().map(|it| SocketAddr::from(*it));
                v4.or_else(|| it.as_sockaddr_in6().map(|it| SocketAddr::from(*it)))
            });
            // Let the routing table choose the outgoing interface, unless the local address is
            // link-local.
            let local = got.cmsgs()?.find_map(|message| match message {
                ControlMessageOwned::Ipv4PacketInfo(it) => {
                    Some(LocalAddress::V4(in_pktinfo { ipi_ifindex: 0, ..it }))
                }
                ControlMessageOwned::Ipv6PacketInfo(it) => {
                    let is_of_link = Ipv6Addr::from(it.ipi6_addr.s6_addr).is_unicast_link_local();
                    Some(LocalAddress::V6(if is_of_link {
                        it
                    } else {
                        in6_pktinfo { ipi6_ifindex: 0, ..it }
                    }))
                }
                _ => None,
            });
            Ok((got.bytes, Route { client: client.ok_or(io::ErrorKind::InvalidData)?, local }))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }

    /// Sends a response, or drops it if the socket buffer is full. The client retries if the
    /// response is lost.
    pub fn send(&self, packet: &[u8], route: Route) {
        let local = route.local.as_ref().map(|local| match local {
            LocalAddress::V4(it) => ControlMessage::Ipv4PacketInfo(it),
            LocalAddress::V6(it) => ControlMessage::Ipv6PacketInfo(it),
        });
        let parts = [IoSlice::new(packet)];
        let client = SockaddrStorage::from(route.client);
        let _ =
            sendmsg(self.0.as_raw_fd(), &parts, local.as_slice(), MsgFlags::empty(), Some(&client));
    }
}
