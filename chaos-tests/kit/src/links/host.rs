//! A host: a network namespace with a TUN device, a thread inside it, and the programs that the thread starts.
//!
//! A network namespace belongs to a thread, and the threads and processes that it starts inherit it.
//! Source: <https://man7.org/linux/man-pages/man2/unshare.2.html>.
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::{self, Stdio};

use nix::sched::{CloneFlags, unshare};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio_tun::Tun;
use tokio_util::task::AbortOnDropHandle;

use super::worker::Worker;

const DEVICE: &str = "wan";
/// The MTU of the simulated links. It is larger than Ethernet's 1,500 bytes to reduce the number of packets, because forwarding one packet
/// takes two system calls.
const MTU: &str = "8000";
/// Length of the TUN device's queue, in packets. The queue fills while the forwarding thread waits for a processor.
const DEVICE_QUEUE: &str = "5000";

/// Runs code and programs on one host of a [`VirtualNetwork`](super::VirtualNetwork). Each host has its own ports and its own loopback interface.
#[derive(Clone, Debug)]
pub struct NamespacedHost {
    address: Ipv4Addr,
    runtime: Handle,
    process_group: i32,
}

impl NamespacedHost {
    /// Returns the address at which other hosts reach this one.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Returns the host's address with a port.
    pub fn socket(&self, port: u16) -> SocketAddr {
        (self.address, port).into()
    }

    /// Runs a future on this host's thread, which is in the host's network namespace, and returns its result. Tasks that the future spawns
    /// also run on this host. Sockets that the future opens belong to this host, and any thread can use them until the network is dropped.
    ///
    /// # Panics
    /// If the future panics, or if the network has been dropped.
    pub async fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        match AbortOnDropHandle::new(self.runtime.spawn(future)).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => panic!("the network of host {} has been dropped", self.address),
        }
    }

    /// Starts a program on the host. Dropping the [`Child`] kills the program. When the network is dropped or the test is killed, the program is
    /// killed with all its descendants that have stayed in its process group.
    pub async fn start(&self, mut command: Command) -> io::Result<Child> {
        command.process_group(self.process_group).kill_on_drop(true);
        let runtime = Handle::current();
        self.run(async move {
            // Register the child's pipes and exit status with the caller's Tokio runtime, not the host's, so that they stay readable after
            // the network is dropped.
            let _guard = runtime.enter();
            command.spawn()
        })
        .await
    }
}

/// Owns a host's network namespace, thread and programs. Dropping it ends them.
pub(super) struct Namespace {
    address: Ipv4Addr,
    /// A helper process that is the leader of the process group of the host's programs. It kills the whole group when its own standard
    /// input closes. That also happens if the test process dies.
    watchdog: process::Child,
    worker: Worker,
}

impl Namespace {
    /// Creates the namespace and its TUN device. The runtime `carrier` polls the device.
    pub(super) fn create(address: Ipv4Addr, carrier: &Handle) -> (Self, Tun) {
        let carrier = carrier.clone();
        let (worker, device) = Worker::start(&address.to_string(), move || {
            unshare(CloneFlags::CLONE_NEWNET).expect("an isolated test may create network namespaces");
            let _registers_the_device = carrier.enter();
            let devices = Tun::builder().name(DEVICE).build();
            let device = devices.expect("a host needs read and write access to /dev/net/tun").remove(0);
            ip(&["link", "set", "lo", "up"]);
            ip(&["address", "add", &format!("{address}/24"), "dev", DEVICE]);
            ip(&["link", "set", DEVICE, "mtu", MTU, "txqueuelen", DEVICE_QUEUE, "up"]);
            device
        });
        let watchdog = process::Command::new("sh")
            .args(["-c", "read -r _; kill -s KILL -- -$$"])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("`sh` starts");
        (Self { address, watchdog, worker }, device)
    }

    pub(super) fn host(&self) -> NamespacedHost {
        NamespacedHost {
            address: self.address,
            runtime: self.worker.handle().clone(),
            process_group: self.watchdog.id().cast_signed(),
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // `wait` first closes the watchdog's standard input, which makes the watchdog kill the process group.
        let _ = self.watchdog.wait();
    }
}

/// Runs `ip` in the namespace of the calling thread.
fn ip(args: &[&str]) {
    let output = process::Command::new("ip").args(args).output();
    let output = output.expect("a host needs the program `ip` (package iproute2)");
    assert!(output.status.success(), "ip {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}
