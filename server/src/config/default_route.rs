//! Finds this machine's address on its default route.
//!
//! It reads the kernel's tables through rtnetlink(7) and sends nothing to the network.
//!
//! etcd: GetDefaultHost in pkg/netutil/routes_linux.go.

#![expect(
    clippy::host_endian_bytes,
    reason = "netlink uses the machine's byte order"
)]

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::IpAddr;

use rustix::net::{AddressFamily, SocketType};

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const RTM_GETADDR: u16 = 22;
const RTM_GETROUTE: u16 = 26;
const RT_TABLE_MAIN: u8 = 254;
const RTA_OIF: u16 = 4;
const RTA_PREFSRC: u16 = 7;
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
/// The sizes of `nlmsghdr`, `rtmsg` and `ifaddrmsg`.
const HEADER_BYTES: usize = 16;
const ROUTE_BYTES: usize = 12;
const ADDRESS_BYTES: usize = 8;
/// The largest datagram in which the kernel sends a table.
const DATAGRAM_BYTES_MAX: usize = 32 * 1024;

/// The route's preferred source, or else the first address of its interface; IPv4 before IPv6.
pub(super) fn address() -> io::Result<IpAddr> {
    for family in [AddressFamily::INET, AddressFamily::INET6] {
        let default_route = find(RTM_GETROUTE, family, |route| {
            let (head, attributes) = route.split_at_checked(ROUTE_BYTES)?;
            let (prefix_bits, table) = (head[1], head[4]);
            (prefix_bits == 0 && table == RT_TABLE_MAIN).then(|| attributes.to_vec())
        })?;
        let Some(route) = default_route else { continue };
        if let Some(source) = attribute(&route, RTA_PREFSRC).and_then(ip) {
            return Ok(source);
        }
        let of_interface = find(RTM_GETADDR, family, |address| {
            let (head, attributes) = address.split_at_checked(ADDRESS_BYTES)?;
            // On a point-to-point link, IFA_ADDRESS is the remote address.
            let own = attribute(attributes, IFA_LOCAL).or(attribute(attributes, IFA_ADDRESS))?;
            ip(own).filter(|_| attribute(&route, RTA_OIF) == Some(&head[4..]))
        })?;
        if let Some(address) = of_interface {
            return Ok(address);
        }
    }
    Err(io::Error::other("could not find default route"))
}

/// Dumps a kernel table and returns the first result of `pick`.
fn find<T>(
    table: u16,
    family: AddressFamily,
    pick: impl Fn(&[u8]) -> Option<T>,
) -> io::Result<Option<T>> {
    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    let mut kernel = File::from(socket);
    let mut request = [0; HEADER_BYTES + ROUTE_BYTES];
    let length = request.len() as u32;
    request[..4].copy_from_slice(&length.to_ne_bytes());
    request[4..6].copy_from_slice(&table.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST_DUMP.to_ne_bytes());
    request[HEADER_BYTES] = family.as_raw() as u8;
    kernel.write_all(&request)?;
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let received = kernel.read(&mut datagram)?;
        let mut rest = &datagram[..received];
        while let [l0, l1, l2, l3, k0, k1, ..] = *rest {
            if matches!(u16::from_ne_bytes([k0, k1]), NLMSG_DONE | NLMSG_ERROR) {
                return Ok(None);
            }
            let length = u32::from_ne_bytes([l0, l1, l2, l3]) as usize;
            let row = rest.get(HEADER_BYTES..length);
            if let Some(found) = pick(row.ok_or(io::ErrorKind::InvalidData)?) {
                return Ok(Some(found));
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    while let [l0, l1, k0, k1, ..] = *attributes {
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([k0, k1]) == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
    None
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}
