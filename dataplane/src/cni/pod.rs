//! Runs code inside the network namespace of one Pod.
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use ursa_redirect::ruleset::TABLE;
use ursa_redirect::tools::{Error, ToolInvocation};
use ursa_runtime::error::ErrorChain;

use super::{Request, SIDECAR_SOCKET};

/// The network namespace of the agent, which has `hostNetwork`.
const NODE: &str = "/proc/self/ns/net";
/// Timeout for a sidecar's request, which it sends as soon as the agent connects.
const REQUEST_WITHIN: Duration = Duration::from_secs(5);

/// Proof that the current thread is in the network namespace of a Pod. Programs that the thread starts also run in that namespace.
pub(super) struct Inside(());

/// Runs `work` in a new thread that has entered `netns`. The thread ends afterwards, so no other work happens in that namespace.
///
/// # Errors
/// `netns` cannot be entered, it is the node's own namespace, or `work` fails.
pub(super) fn enter<T: Send>(netns: &File, work: impl FnOnce(Inside) -> Result<T, String> + Send) -> Result<T, String> {
    let identity = |found: std::io::Result<std::fs::Metadata>| found.map(|file| (file.dev(), file.ino()));
    match (identity(netns.metadata()), identity(std::fs::metadata(NODE))) {
        (Ok(pod), Ok(node)) if pod != node => {}
        (Ok(_), Ok(_)) => return Err("the Pod has the network of its node, which is never redirected".into()),
        (Err(error), _) | (_, Err(error)) => return Err(format!("cannot identify the network namespace: {error}")),
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))
                .map_err(|error| format!("cannot enter the network namespace, which takes the capability SYS_ADMIN: {error}"))?;
            work(Inside(()))
        });
        let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        thread.join().unwrap_or_else(|_| Err("the agent failed; see its log".into()))
    })
}

impl Inside {
    /// Returns the request of the Pod's sidecar, or `None` if no sidecar is waiting for redirection.
    pub(super) fn ask_sidecar(&self) -> Result<Option<Request>, String> {
        let connect = || -> std::io::Result<UnixStream> {
            // Connect without blocking. A blocking connect could hang forever on a listener that never accepts.
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
            rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(SIDECAR_SOCKET.as_bytes())?)?;
            let stream = UnixStream::from(socket);
            stream.set_nonblocking(false)?;
            stream.set_read_timeout(Some(REQUEST_WITHIN))?;
            Ok(stream)
        };
        match connect() {
            Ok(stream) => Request::read(stream).map(Some),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(None),
            Err(error) => Err(format!("cannot ask the sidecar: {error}")),
        }
    }

    /// Installs the Pod's traffic redirection rules. Returns `false` and changes nothing if the Pod already has such rules.
    pub(super) fn redirect(&self, request: &Request) -> Result<bool, String> {
        let flags = request.install_flags()?;
        let text = |error: Error| match error {
            Error::Failed { stderr, .. } => stderr.trim_start_matches("error: ").to_owned(),
            other => ErrorChain(&other).to_string(),
        };
        let tables = ToolInvocation::new("nft", &["list", "tables", "inet"]).run().map_err(text)?;
        if tables.lines().any(|line| line == format!("table inet {TABLE}")) {
            return Ok(false);
        }
        // Bring loopback up now, because the runtime may do so only after the plugins have run.
        ToolInvocation::new("ip", &["link", "set", "lo", "up"]).run().map_err(text)?;
        // Use a separate process, because /proc/net shows the namespace of a process, not that of a thread.
        let mut install = ToolInvocation::new("/proc/self/exe", &["transparent-proxy", "install"]);
        install.arguments.extend(flags);
        install.run().map(|_| true).map_err(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_of_the_node_is_never_entered() {
        let refused = enter(&File::open(NODE).unwrap(), |_| Ok(())).unwrap_err();
        assert!(refused.contains("network of its node"), "{refused}");
    }
}
