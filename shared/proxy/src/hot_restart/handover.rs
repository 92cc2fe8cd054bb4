//! Starts a successor, and passes it the state and the descriptors of this process. Each side may be of another release, so only add
//! optional fields.
//!
//! The successor's standard input is a Unix socket. It gets one message there, and answers with an [`HotRestartOutcome`] on one line.
use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use nix::unistd::Pid;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use serde::{Deserialize, Serialize};
use ursa_runtime::hot_restart::HotRestartOutcome;

use super::sockets::Named;

/// Name of the hidden subcommand that starts a successor.
pub const TAKE_OVER_COMMAND: &str = "take-over";
/// The environment variable that is set for a successor.
const IS_SUCCESSOR: &str = "HOT_RESTART_ON_STDIN";
/// Maximum number of descriptors in a handover. Linux allows 253 in one message: see unix(7).
const MAX_DESCRIPTORS: usize = 64;
/// Maximum size of the message. Linux delivers a message of this size in one piece.
const MAX_MESSAGE: usize = 16 * 1024;

/// The ids that place a sidecar process and its Envoy in a series of hot restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Generation {
    /// The instance id of the first process. All its successors begin their ids with it.
    pub first_instance: String,
    /// Envoy's `--base-id`, which names its shared memory.
    pub base_id: u32,
    /// Envoy's `--restart-epoch`: the number of hot restarts so far.
    pub epoch: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message {
    generation: Generation,
    envoy_protocol: String,
    /// The names of the attached descriptors, in their order.
    descriptors: Vec<String>,
}

/// The state and the descriptors that a new sidecar process receives from the one that it replaces.
pub(super) struct Inheritance {
    pub generation: Generation,
    /// The `--hot-restart-version` of the predecessor's Envoy.
    pub envoy_protocol: String,
    pub descriptors: Named,
    pub channel: UnixStream,
}

/// Arguments of the hidden subcommand.
#[derive(Clone, Debug, clap::Args)]
pub struct TakeOverArgs {
    /// The arguments of the successor.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

impl TakeOverArgs {
    /// Starts the successor, and does not wait for it. When this process exits, the successor becomes a child of systemd. systemd waits
    /// only for a main process that is its child, so it would otherwise kill the sidecar at a stop, without a drain.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn run(&self) -> io::Result<()> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(&self.arguments).env(IS_SUCCESSOR, "1").spawn().map(drop)
    }
}

/// Starts `program` as a successor with the arguments of this process. Returns its process group, and the channel to it.
pub(super) async fn start(
    program: &Path,
    generation: Generation,
    envoy_protocol: String,
    descriptors: Named,
) -> Result<(Pid, tokio::net::UnixStream), HotRestartOutcome> {
    let failed = |error: io::Error| HotRestartOutcome::Failed(format!("cannot start {}: {error}", program.display()));
    let (ours, theirs) = UnixStream::pair().map_err(failed)?;
    let message = Message {
        generation,
        envoy_protocol,
        descriptors: descriptors.keys().cloned().collect(),
    };
    send(&ours, &message, &Vec::from_iter(descriptors.values().map(AsFd::as_fd))).map_err(failed)?;
    let mut starter = tokio::process::Command::new(program)
        .args([TAKE_OVER_COMMAND, "--"])
        .args(std::env::args_os().skip(1))
        .stdin(OwnedFd::from(theirs))
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let group = starter.id().map(|id| Pid::from_raw(id.cast_signed()));
    let status = starter.wait().await.map_err(failed)?;
    match (status.code(), group) {
        (Some(0), Some(group)) => Ok((group, asynchronous(ours).map_err(failed)?)),
        _ => Err(HotRestartOutcome::Failed(format!(
            "{} has ended at once ({status})",
            program.display()
        ))),
    }
}

pub(super) fn asynchronous(channel: UnixStream) -> io::Result<tokio::net::UnixStream> {
    channel.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(channel)
}

fn send(channel: &UnixStream, message: &Message, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut attached = SendAncillaryBuffer::new(&mut space);
    if json.len() > MAX_MESSAGE || !attached.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::other("this process has too many sockets"));
    }
    rustix::net::sendmsg(channel, &[IoSlice::new(&json)], &mut attached, SendFlags::DONTWAIT)?;
    Ok(())
}

/// Returns what the predecessor has sent, or `None` if this process has no predecessor.
pub(super) fn inherit() -> io::Result<Option<Inheritance>> {
    if std::env::var_os(IS_SUCCESSOR).is_none() {
        return Ok(None);
    }
    let channel = io::stdin().as_fd().try_clone_to_owned()?;
    // The predecessor must notice when this process closes the channel, so no second descriptor may stay open.
    rustix::stdio::dup2_stdin(std::fs::File::open("/dev/null")?)?;
    receive(channel.into()).map(Some)
}

fn receive(channel: UnixStream) -> io::Result<Inheritance> {
    let mut json = vec![0; MAX_MESSAGE];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let length = rustix::net::recvmsg(&channel, &mut [IoSliceMut::new(&mut json)], &mut attached, flags)?.bytes;
    json.truncate(length);
    let message: Message = serde_json::from_slice(&json)?;
    let mut descriptors = Vec::new();
    for part in attached.drain() {
        if let RecvAncillaryMessage::ScmRights(some) = part {
            descriptors.extend(some);
        }
    }
    if descriptors.len() != message.descriptors.len() {
        return Err(io::Error::other("not all sockets have arrived"));
    }
    Ok(Inheritance {
        generation: message.generation,
        envoy_protocol: message.envoy_protocol,
        descriptors: message.descriptors.into_iter().zip(descriptors).collect(),
        channel,
    })
}

/// Tells systemd which process is the service's main process now. Does nothing without systemd. Source: sd_notify(3).
pub(super) fn name_main_process(pid: u32) -> io::Result<()> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(format!("MAINPID={pid}").as_bytes(), &address)?;
    Ok(())
}
