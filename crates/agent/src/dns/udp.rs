//! A UDP socket that answers from the address at which it was asked. On `0.0.0.0`, the system would
//! choose by the route, and a resolver drops a response from another address.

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

/// The two ends of a query.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub asker: SocketAddr,
    /// `None` if the socket has only one address.
    own: Option<Own>,
}

#[derive(Clone, Copy)]
enum Own {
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

    /// Returns a buffer for what the system says about a packet.
    pub fn control_buffer() -> Vec<u8> {
        nix::cmsg_space!(in6_pktinfo)
    }

    /// Waits for a packet, and returns its size.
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
            let asker = got.address.and_then(|it| {
                let v4 = it.as_sockaddr_in().map(|it| SocketAddr::from(*it));
                v4.or_else(|| it.as_sockaddr_in6().map(|it| SocketAddr::from(*it)))
            });
            // The way back is left to the routes, unless the own address belongs to one link.
            let own = got.cmsgs()?.find_map(|message| match message {
                ControlMessageOwned::Ipv4PacketInfo(it) => {
                    Some(Own::V4(in_pktinfo { ipi_ifindex: 0, ..it }))
                }
                ControlMessageOwned::Ipv6PacketInfo(it) => {
                    let is_of_link = Ipv6Addr::from(it.ipi6_addr.s6_addr).is_unicast_link_local();
                    Some(Own::V6(if is_of_link {
                        it
                    } else {
                        in6_pktinfo { ipi6_ifindex: 0, ..it }
                    }))
                }
                _ => None,
            });
            Ok((got.bytes, Route { asker: asker.ok_or(io::ErrorKind::InvalidData)?, own }))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }

    /// Sends a response if there is room for it. The asker repeats a query whose response is lost.
    pub fn send(&self, packet: &[u8], route: Route) {
        let own = route.own.as_ref().map(|own| match own {
            Own::V4(it) => ControlMessage::Ipv4PacketInfo(it),
            Own::V6(it) => ControlMessage::Ipv6PacketInfo(it),
        });
        let parts = [IoSlice::new(packet)];
        let asker = SockaddrStorage::from(route.asker);
        let _ =
            sendmsg(self.0.as_raw_fd(), &parts, own.as_slice(), MsgFlags::empty(), Some(&asker));
    }
}
