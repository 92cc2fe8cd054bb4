//! A netlink socket to nftables, for [`crate::copy`]. Everything else in this crate runs `nft`.
//!
//! Source: netlink(7), and Linux, `include/uapi/linux/netfilter/nfnetlink.h`.
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, send, socket_with};

const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFNLGRP_NFTABLES: u32 = 7;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFNL_BATCH_GENID: u16 = 1;
const NFPROTO_INET: u8 = 1;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
pub(crate) const NLM_F_DUMP: u16 = 0x300;
pub(crate) const NLM_F_CREATE: u16 = 0x400;
pub(crate) const NLM_F_APPEND: u16 = 0x800;
const NLA_TYPE_MASK: u16 = 0x3fff;
/// Size of `nlmsghdr` and `nfgenmsg`.
const HEADERS: usize = 20;
/// Size of the receive buffer. The largest answer is an error that quotes a request.
const BUFFER: usize = 128 * 1024;

/// The attributes of a message, or the content of a nested attribute: types and values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attributes(pub(crate) Vec<(u16, Vec<u8>)>);

impl Attributes {
    pub(crate) fn parse(mut bytes: &[u8]) -> Self {
        let next = || {
            let length = usize::from(u16::from_ne_bytes(field(bytes, 0)?));
            let attribute = (u16::from_ne_bytes(field(bytes, 2)?) & NLA_TYPE_MASK, bytes.get(4..length)?.to_vec());
            bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
            Some(attribute)
        };
        Self(std::iter::from_fn(next).collect())
    }

    pub(crate) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for (kind, value) in &self.0 {
            bytes.extend(u16::try_from(value.len() + 4).map_err(|_| Errno::MSGSIZE)?.to_ne_bytes());
            bytes.extend(kind.to_ne_bytes());
            bytes.extend(value);
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
        Ok(bytes)
    }

    /// Returns the value of an attribute. It is empty if the attribute is missing.
    pub(crate) fn get(&self, kind: u16) -> &[u8] {
        self.0.iter().find(|(own, _)| *own == kind).map_or(&[], |(_, value)| value)
    }

    /// Returns the value of a 32-bit attribute, or 0 if it is missing.
    pub(crate) fn number(&self, kind: u16) -> i32 {
        field(self.get(kind), 0).map_or(0, i32::from_be_bytes)
    }

    /// Adds or replaces an attribute.
    pub(crate) fn with(mut self, kind: u16, value: &[u8]) -> Self {
        self.0.retain(|(own, _)| *own != kind);
        self.0.push((kind, value.to_vec()));
        self
    }

    /// Returns the attributes of these types.
    pub(crate) fn only(&self, kinds: &[u16]) -> Self {
        Self(self.0.iter().filter(|(kind, _)| kinds.contains(kind)).cloned().collect())
    }
}

/// Encodes an nftables request in the family `inet`.
pub(crate) fn request(kind: u8, flags: u16, attributes: &Attributes) -> io::Result<Vec<u8>> {
    message(u16::from_be_bytes([NFNL_SUBSYS_NFTABLES, kind]), flags, attributes)
}

fn message(kind: u16, flags: u16, attributes: &Attributes) -> io::Result<Vec<u8>> {
    let body = attributes.encode()?;
    let mut bytes = Vec::from(u32::try_from(HEADERS + body.len()).map_err(|_| Errno::MSGSIZE)?.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((flags | NLM_F_REQUEST).to_ne_bytes());
    bytes.extend([0; 8]);
    bytes.extend([NFPROTO_INET, 0, 0, NFNL_SUBSYS_NFTABLES]);
    bytes.extend(body);
    Ok(bytes)
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// A socket for requests, or for events.
pub(crate) struct Socket(OwnedFd);

impl Socket {
    /// Opens a socket for requests.
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self(socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            Some(NETFILTER),
        )?))
    }

    /// Opens a socket that gets an event for each change of any table.
    pub(crate) fn subscribe() -> io::Result<Self> {
        let socket = Self::open()?;
        bind(&socket.0, &SocketAddrNetlink::new(0, 1 << (NFNLGRP_NFTABLES - 1)))?;
        Ok(socket)
    }

    /// Waits for an event or the timeout, and then discards all queued events. Lost events count as an event.
    pub(crate) fn wait(&self, timeout: Option<Duration>) -> io::Result<()> {
        set_socket_timeout(&self.0, Timeout::Recv, timeout)?;
        let mut flags = RecvFlags::empty();
        loop {
            match recv(&self.0, &mut [0; 1], flags) {
                Ok(_) | Err(Errno::NOBUFS | Errno::INTR) => flags = RecvFlags::DONTWAIT,
                Err(Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Applies `requests` in one transaction. The kernel refuses it if the rules are no longer at `generation`.
    pub(crate) fn commit(&self, generation: i32, requests: Vec<u8>) -> io::Result<()> {
        let none = Attributes::default();
        let end = message(NFNL_MSG_BATCH_END, 0, &none)?;
        let begin = message(NFNL_MSG_BATCH_BEGIN, 0, &none.with(NFNL_BATCH_GENID, &generation.to_be_bytes()))?;
        self.exchange(&[begin, requests, end].concat()).map(drop)
    }

    /// Sends a request, and returns all answers or the first error. It does not wait, because the kernel answers during the system calls.
    pub(crate) fn exchange(&self, request: &[u8]) -> io::Result<Vec<Attributes>> {
        retry_on_intr(|| send(&self.0, request, SendFlags::empty()))?;
        let (mut answers, mut buffer) = (Vec::new(), vec![0; BUFFER]);
        loop {
            match recv(&self.0, &mut buffer[..], RecvFlags::DONTWAIT) {
                Ok((length, _)) => {
                    let mut rest = buffer.get(..length).unwrap_or_default();
                    while let Some(answer) = next_answer(&mut rest) {
                        answers.extend(answer.transpose());
                    }
                }
                Err(Errno::AGAIN) => return answers.into_iter().collect(),
                // Read on, so that the next request finds no old answers.
                Err(Errno::NOBUFS) => answers.push(Err(Errno::NOBUFS.into())),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Takes the first message from a datagram. The end of a dump gives `Ok(None)`.
fn next_answer(bytes: &mut &[u8]) -> Option<io::Result<Option<Attributes>>> {
    let length = usize::try_from(u32::from_ne_bytes(field(bytes, 0)?)).ok()?;
    let body = bytes.get(HEADERS..length)?;
    let answer = match (u16::from_ne_bytes(field(bytes, 4)?), i32::from_ne_bytes(field(bytes, 16)?)) {
        (NLMSG_ERROR | NLMSG_DONE, 0) => Ok(None),
        (NLMSG_ERROR | NLMSG_DONE, error) => Err(io::Error::from_raw_os_error(error.saturating_neg())),
        _ => Ok(Some(Attributes::parse(body))),
    };
    *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some(answer)
}
