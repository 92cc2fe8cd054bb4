//! The nameservers of this machine, from `resolv.conf`, which is read again when it has changed.
//!
//! They are tried in the order of the file, as in the C library. A nameserver that did not respond is tried last for a while, so that later queries
//! do not wait for it. Source: `resolv.conf(5)`.
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::{info, warn};
use ursa_runtime::lease::Deadline;
use ursa_runtime::text;

/// Port of every nameserver. `resolv.conf` cannot specify one.
pub(crate) const PORT: u16 = 53;
/// Maximum size of `resolv.conf`.
const MAX_BYTES: u64 = 1024 * 1024;
/// Maximum number of nameservers. The C library uses only the first three.
const MAX_NAMESERVERS: usize = 8;
/// How long a nameserver stays at the end of the list after it has failed to respond.
const DEMOTION_TIME: Duration = Duration::from_secs(30);

/// The nameservers in `resolv.conf`, reloaded when the file changes.
#[derive(Debug)]
pub(crate) struct Nameservers {
    path: PathBuf,
    port: u16,
    /// The addresses of this process's own resolver. They are never used as nameservers.
    own: Vec<SocketAddr>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    seen: Option<FileStamp>,
    list: Vec<Arc<Nameserver>>,
}

/// File metadata that is compared to detect a change without reading the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileStamp {
    File {
        device: u64,
        inode: u64,
        changed: (i64, i64),
        size: u64,
    },
    Nothing,
}

/// One nameserver, and whether it failed recently.
#[derive(Debug)]
pub(crate) struct Nameserver {
    /// The nameserver's address.
    pub address: SocketAddr,
    silent_until: Mutex<Option<Deadline>>,
}

impl Nameserver {
    fn new(address: SocketAddr) -> Arc<Self> {
        Arc::new(Self {
            address,
            silent_until: Mutex::new(None),
        })
    }

    /// Records that the nameserver responded.
    pub(crate) fn answered(&self) {
        *self.silent_until.lock() = None;
    }

    /// Records that the nameserver timed out or refused a packet.
    pub(crate) fn stayed_silent(&self) {
        *self.silent_until.lock() = Some(Deadline::after(DEMOTION_TIME));
    }

    fn is_silent(&self) -> bool {
        self.silent_until.lock().is_some_and(|until| !until.has_passed())
    }
}

impl Nameservers {
    /// Uses the nameservers in `path`, except for our own addresses in `own`. `port` is [`PORT`], except in tests.
    pub(crate) fn new(path: PathBuf, port: u16, own: Vec<SocketAddr>) -> Self {
        Self {
            path,
            port,
            own,
            state: Mutex::default(),
        }
    }

    /// Returns the nameservers in the order in which to try them.
    pub(crate) fn in_turn(&self) -> Vec<Arc<Nameserver>> {
        let mut state = self.state.lock();
        let seen = FileStamp::at(&self.path);
        if state.seen != Some(seen) {
            state.list = self.read(&state.list);
            state.seen = Some(seen);
        }
        let (silent, mut list): (Vec<_>, Vec<_>) = state.list.iter().cloned().partition(|server| server.is_silent());
        list.extend(silent);
        list
    }

    /// Reads the file. If that fails, the nameservers stay as they were.
    fn read(&self, before: &[Arc<Nameserver>]) -> Vec<Arc<Nameserver>> {
        let path = self.path.display();
        let named = match text::read(&self.path, MAX_BYTES) {
            Ok(text) => parse(&text, self.port),
            Err(error) => {
                warn!(%path, %error, "cannot read this machine's nameservers");
                return before.to_vec();
            }
        };
        let list: Vec<_> = named.iter().filter(|address| !self.own.contains(address)).collect();
        if !list.is_empty() && list.iter().copied().eq(before.iter().map(|server| &server.address)) {
            return before.to_vec(); // the file changed, but its nameservers did not
        }
        if list.is_empty() {
            warn!(%path, "the only nameserver that this file names is this proxy: names outside of the mesh are not resolved; name another one there");
        } else {
            info!(%path, nameservers = ?list, "names outside of the mesh are forwarded to these nameservers");
        }
        let known = |address: &SocketAddr| before.iter().find(|server| server.address == *address).cloned();
        list.into_iter()
            .map(|address| known(address).unwrap_or_else(|| Nameserver::new(*address)))
            .collect()
    }
}

impl FileStamp {
    fn at(path: &Path) -> Self {
        std::fs::metadata(path).map_or(Self::Nothing, |file| Self::File {
            device: file.dev(),
            inode: file.ino(),
            changed: (file.ctime(), file.ctime_nsec()),
            size: file.size(),
        })
    }
}

/// Parses `resolv.conf`. If it lists no nameserver, returns localhost, as the C library does.
fn parse(text: &str, port: u16) -> Vec<SocketAddr> {
    let words = text.lines().map(str::split_whitespace);
    let named = words.filter_map(|mut words| (words.next()? == "nameserver").then(|| words.next())?);
    let mut list: Vec<SocketAddr> = named.filter_map(|text| address(text, port)).take(MAX_NAMESERVERS).collect();
    if list.is_empty() {
        list.push((Ipv4Addr::LOCALHOST, port).into());
    }
    list
}

/// Parses an address. A link-local one names its interface, as in `fe80::1%eth0`.
fn address(text: &str, port: u16) -> Option<SocketAddr> {
    let Some((ip, interface)) = text.split_once('%') else {
        return text.parse::<IpAddr>().ok().map(|ip| (ip, port).into());
    };
    let index = interface.parse().ok().or_else(|| {
        let index = std::fs::read_to_string(Path::new("/sys/class/net").join(interface).join("ifindex"));
        index.ok()?.trim().parse().ok()
    })?;
    Some(SocketAddrV6::new(ip.parse().ok()?, port, 0, index).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(nameservers: &Nameservers) -> Vec<String> {
        nameservers.in_turn().iter().map(|server| server.address.to_string()).collect()
    }

    #[test]
    fn resolv_conf_is_parsed_like_libc_does() {
        let text = "# nameserver 9.9.9.9\nsearch corp\nnameserver 10.0.0.2\nnameserver\t2001:db8::1  # second\nnameserver dns.corp\nnameserver fe80::1%7\n";
        let listed: Vec<String> = parse(text, PORT).iter().map(ToString::to_string).collect();
        assert_eq!(listed, ["10.0.0.2:53", "[2001:db8::1]:53", "[fe80::1%7]:53"]);
        assert_eq!(parse("options edns0\n", PORT), ["127.0.0.1:53".parse().unwrap()]);
        assert_eq!(
            address("fe80::1%lo", PORT).map(|address| address.to_string()),
            Some("[fe80::1%1]:53".to_owned())
        );
        assert_eq!(address("fe80::1%no-such", PORT), None);
    }

    #[test]
    fn resolv_conf_is_reloaded_when_it_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let nameservers = Nameservers::new(path.clone(), PORT, Vec::new());
        assert!(addresses(&nameservers).is_empty());
        std::fs::write(&path, "nameserver 10.0.0.2\n").unwrap();
        assert_eq!(addresses(&nameservers), ["10.0.0.2:53"]);
        let new = dir.path().join("new");
        std::fs::write(&new, "nameserver 10.0.0.3\n").unwrap();
        std::fs::rename(&new, &path).unwrap();
        assert_eq!(addresses(&nameservers), ["10.0.0.3:53"]);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(addresses(&nameservers), ["10.0.0.3:53"], "better than none");
    }

    #[test]
    fn own_address_is_excluded_from_nameservers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        std::fs::write(&path, "nameserver 127.0.0.1\nnameserver 10.0.0.2\n").unwrap();
        let own: SocketAddr = "127.0.0.1:53".parse().unwrap();
        assert_eq!(addresses(&Nameservers::new(path.clone(), PORT, vec![own])), ["10.0.0.2:53"]);
        std::fs::write(&path, "nameserver 127.0.0.1\n").unwrap();
        assert!(addresses(&Nameservers::new(path, PORT, vec![own])).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_nameserver_is_temporarily_tried_last() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        std::fs::write(&path, "nameserver 10.0.0.2\nnameserver 10.0.0.3\n").unwrap();
        let nameservers = Nameservers::new(path, PORT, Vec::new());
        nameservers.in_turn()[0].stayed_silent();
        assert_eq!(addresses(&nameservers), ["10.0.0.3:53", "10.0.0.2:53"]);
        tokio::time::advance(DEMOTION_TIME).await;
        assert_eq!(addresses(&nameservers), ["10.0.0.2:53", "10.0.0.3:53"]);
        nameservers.in_turn()[0].stayed_silent();
        nameservers.in_turn()[1].answered();
        assert_eq!(addresses(&nameservers)[0], "10.0.0.2:53");
    }
}
