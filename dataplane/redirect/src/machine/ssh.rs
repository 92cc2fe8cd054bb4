//! Finds the ports of the SSH server. These ports are never redirected, so that a user who installs the redirection over SSH is not locked
//! out.
//!
//! Running SSH servers are found by their listening sockets, which requires root. The SSH configuration files are read too, for two
//! reasons: at boot no server runs yet, and with socket activation the socket belongs to systemd.
use std::collections::BTreeSet;
use std::path::Path;

use super::{MachineInspector, SocketProtocol, sockets};

const SERVERS: [&str; 2] = ["sshd", "dropbear"];
const UNIT_FOLDERS: [&str; 5] = [
    "etc/systemd/system",
    "run/systemd/system",
    "run/systemd/generator",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];
const SOCKET_UNITS: [&str; 2] = ["ssh.socket", "sshd.socket"];

pub(super) fn ports(machine: &MachineInspector) -> BTreeSet<u16> {
    let mut ports = listening(machine);
    let configs = [machine.read("etc/ssh/sshd_config")].into_iter();
    for text in configs.chain(below(machine, "etc/ssh/sshd_config.d")) {
        ports.extend(text.lines().filter_map(configured));
    }
    for folder in UNIT_FOLDERS {
        for unit in SOCKET_UNITS {
            let unit = format!("{folder}/{unit}");
            let texts = [machine.read(&unit)].into_iter().chain(below(machine, &format!("{unit}.d")));
            texts.for_each(|text| ports.extend(text.lines().filter_map(activated)));
        }
    }
    ports
}

/// The texts of the `.conf` files in a folder.
fn below(machine: &MachineInspector, folder: &str) -> Vec<String> {
    let entries = std::fs::read_dir(machine.root.join(folder)).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let configs = paths.filter(|path| path.extension().is_some_and(|extension| extension == "conf"));
    configs.map(|path| machine.read(path)).collect()
}

/// The port in a line of sshd_config: `Port 2222`, `ListenAddress 0.0.0.0:2222`.
fn configured(line: &str) -> Option<u16> {
    let line = line.split('#').next()?.replace(['=', '"'], " ");
    let mut words = line.split_whitespace();
    let (key, value) = (words.next()?.to_ascii_lowercase(), words.next()?);
    match key.as_str() {
        "port" => value.parse().ok(),
        "listenaddress" => port_of(value),
        _ => None,
    }
}

/// The port in a line of a socket unit: `ListenStream=2222`, `ListenStream=[::]:2222`.
fn activated(line: &str) -> Option<u16> {
    let (key, value) = line.split_once('=')?;
    let value = value.trim();
    (key.trim() == "ListenStream").then(|| value.parse().ok().or_else(|| port_of(value)))?
}

/// Returns the port of `host:port`. An IPv6 address with a port is in brackets.
fn port_of(address: &str) -> Option<u16> {
    let (host, port) = address.rsplit_once(':')?;
    let is_whole = host.contains(':') && !host.ends_with(']');
    port.parse().ok().filter(|_| !is_whole)
}

/// Returns the ports on which running SSH servers listen. Skips sockets on the loopback interface, because those belong to SSH port
/// forwarding.
fn listening(machine: &MachineInspector) -> BTreeSet<u16> {
    let sockets = sockets::all(machine, SocketProtocol::Tcp);
    let open = sockets
        .iter()
        .filter(|socket| socket.is_listening(SocketProtocol::Tcp) && !socket.is_local);
    let open: Vec<_> = open.collect();
    let processes = std::fs::read_dir(machine.root.join("proc")).into_iter().flatten().flatten();
    let mut ports = BTreeSet::new();
    for process in processes.map(|entry| entry.path()) {
        let name = machine.read(process.join("comm"));
        if SERVERS.contains(&name.trim()) {
            let theirs = inodes(&process);
            ports.extend(
                open.iter()
                    .filter(|socket| theirs.contains(&socket.inode))
                    .map(|socket| socket.port),
            );
        }
    }
    ports
}

/// The sockets that a process has open.
fn inodes(process: &Path) -> BTreeSet<u64> {
    let files = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let targets = files.filter_map(|file| std::fs::read_link(file.path()).ok());
    let inode = |target: std::path::PathBuf| target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
    targets.filter_map(inode).collect()
}
