//! A network namespace for each test, in which every loopback address and port is free.
//!
//! A network namespace belongs to a thread, and new threads and processes inherit it (`unshare(2)`, `setns(2)`). So [`isolate`]
//! works the same with one process for each test (cargo-nextest) and with one thread for each test (`cargo test`).
//!
//! An ordinary user needs a user namespace first, which a process with several threads cannot create. In that case the first
//! [`isolate`] restarts the test program under `unshare(1)`, with the same arguments and user id. `cargo test` then prints its
//! first lines twice.
use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, mpsc};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use parking_lot::{Mutex, RwLock};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::patience;

const THREAD_NAMESPACE: &str = "/proc/thread-self/ns/net";
/// Path of the network namespace in which the test program started. The main thread runs no test, so it stays in this namespace.
const MAIN_NAMESPACE: &str = "/proc/self/ns/net";

/// Set in the environment of a test program that was restarted in a user namespace.
const RESTARTED: &str = "URSA_TEST_USER_NAMESPACE";
/// The Linux capabilities that a test program keeps when it is restarted in a user namespace. All others are dropped, so that file
/// permissions still apply.
const CAPABILITIES: &str = "-all,+sys_admin,+net_admin,+net_raw,+net_bind_service";

/// [`next_port`] starts here: above the product's default ports, and below the kernel's ephemeral range (32768 and up).
const FIRST_PORT: u16 = 20_000;
const PORTS: u16 = 12_000;

/// The number of ports and subnets that each namespace has allocated, by the namespace's inode.
static ALLOCATED: Mutex<BTreeMap<u64, Allocated>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Allocated {
    ports: u16,
    subnets: u8,
}

/// Moves the calling test into a new network namespace that has only the loopback interface. Later calls do nothing.
///
/// Call it on the test's own thread, before the test opens a socket or starts a thread or a process. Anything created earlier stays in the
/// old namespace. The exception is the threads of the test's tokio runtime, which are moved too. Test helpers call this function in their
/// constructors, so most tests do not need to.
///
/// # Panics
/// If this machine forbids namespaces. The message says how to allow them.
pub fn isolate() {
    if is_isolated() {
        return;
    }
    match unshare(CloneFlags::CLONE_NEWNET) {
        Ok(()) => {}
        Err(Errno::EPERM) if std::env::var_os(RESTARTED).is_none() => restart_in_user_namespace(),
        Err(error) => forbidden(&format!("unshare: {error}")),
    }
    assert!(is_isolated(), "call isolate() on the thread of a test, not on the main thread");
    // Reset the counters, because the kernel reuses the inodes of namespaces that have ended.
    ALLOCATED.lock().remove(&inode(THREAD_NAMESPACE));
    if let Err(error) = set_loopback_up() {
        forbidden(&format!("cannot set the loopback interface up: {error}"));
    }
    if let Ok(runtime) = Handle::try_current() {
        move_threads(&runtime);
    }
}

/// Moves the test into its own network namespace, if necessary, and returns a port that this test has not received before: 20000, then
/// 20001, and so on.
///
/// The kernel never picks these ports, so the port stays free until the test binds it, and while a server restarts.
///
/// # Panics
/// If [`isolate`] panics, or after 12,000 ports.
pub fn next_port() -> u16 {
    allocate(|allocated| {
        assert!(allocated.ports < PORTS, "a test can have at most {PORTS} ports");
        allocated.ports += 1;
        FIRST_PORT + allocated.ports - 1
    })
}

/// Moves the test into its own network namespace, if necessary, and returns the address `127.0.0.1` with a port from [`next_port`].
pub fn next_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, next_port()).into()
}

/// Moves the test into its own network namespace, if necessary. Returns a /24 network of loopback addresses that this test has not received
/// before: `127.1.1.0`, then `127.1.2.0`, and so on. Use it in support code that a test may start several times.
///
/// # Panics
/// If [`isolate`] panics, or after 255 networks.
pub fn next_subnet() -> LoopbackSubnet {
    allocate(|allocated| {
        allocated.subnets = allocated.subnets.checked_add(1).expect("a test can have at most 255 subnets");
        LoopbackSubnet(allocated.subnets)
    })
}

/// A /24 network of loopback addresses, from [`next_subnet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoopbackSubnet(u8);

impl LoopbackSubnet {
    /// Returns the address that ends in `host`.
    pub fn host(self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(127, 1, self.0, host)
    }
}

fn allocate<T>(take: impl FnOnce(&mut Allocated) -> T) -> T {
    isolate();
    take(ALLOCATED.lock().entry(inode(THREAD_NAMESPACE)).or_default())
}

fn inode(namespace: &str) -> u64 {
    let metadata = std::fs::metadata(namespace);
    metadata.unwrap_or_else(|error| forbidden(&format!("{namespace}: {error}"))).ino()
}

fn is_isolated() -> bool {
    inode(THREAD_NAMESPACE) != inode(MAIN_NAMESPACE)
}

fn forbidden(reason: &str) -> ! {
    panic!(
        "This test needs a network namespace of its own and cannot create one: {reason}\n\
         Run the tests as root, or allow user namespaces and install util-linux:\n  \
         Ubuntu 24.04 and later: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0\n  \
         Debian:                 sudo sysctl kernel.unprivileged_userns_clone=1\n  \
         other systems:          sudo sysctl user.max_user_namespaces=15000\n  \
         Docker:                 docker run --cap-add SYS_ADMIN --cap-add NET_ADMIN"
    );
}

/// Replaces this process with the same test program in a user namespace, where it may create network namespaces.
fn restart_in_user_namespace() -> ! {
    let in_user_namespace = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-current-user", "--keep-caps", "setpriv"]);
        command.args(["--inh-caps", CAPABILITIES, "--ambient-caps", CAPABILITIES]);
        command
    };
    // First check that a user namespace can be created, by running `true` in one. After `exec`, this process could no longer print a
    // helpful error.
    match in_user_namespace().arg("true").output() {
        Ok(trial) if trial.status.success() => {}
        Ok(trial) => forbidden(String::from_utf8_lossy(&trial.stderr).trim()),
        Err(error) => forbidden(&format!("cannot run `unshare`: {error}")),
    }
    let program = std::env::current_exe().expect("the path of the test program");
    let arguments = std::env::args_os().skip(1);
    let error = in_user_namespace().arg(program).args(arguments).env(RESTARTED, "1").exec();
    forbidden(&format!("cannot run `unshare`: {error}"))
}

/// Does what `ip link set lo up` does, with one request over `rtnetlink(7)`, so that the tests do not need that program.
fn set_loopback_up() -> std::io::Result<()> {
    const RTM_NEWLINK: u16 = 16;
    const REQUEST_WITH_ACK: u16 = 1 | 4;
    const LOOPBACK_INDEX: u32 = 1;
    const IFF_UP: u32 = 1;
    let request = [
        // struct nlmsghdr: length, type, flags, sequence number and port
        &32_u32.to_ne_bytes()[..],
        &RTM_NEWLINK.to_ne_bytes(),
        &REQUEST_WITH_ACK.to_ne_bytes(),
        &[0; 8],
        // struct ifinfomsg: family and type, index, flags, mask of the flags to change
        &[0; 4],
        &LOOPBACK_INDEX.to_ne_bytes(),
        &IFF_UP.to_ne_bytes(),
        &IFF_UP.to_ne_bytes(),
    ];
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    rustix::net::send(&socket, &request.concat(), SendFlags::empty())?;
    // The answer is a struct nlmsghdr and a negative error number, or 0.
    let mut answer = [0_u8; 20];
    rustix::net::recv(&socket, &mut answer[..], RecvFlags::empty())?;
    let [.., a, b, c, d] = answer;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(std::io::Error::from_raw_os_error(-error)),
    }
}

/// Moves the workers and the idle blocking threads of `runtime` into the calling thread's namespace.
///
/// A thread can change only its own namespace, so this function submits jobs to the runtime. Each job moves the thread that runs it, and
/// then blocks that thread. This forces the next job onto another thread.
fn move_threads(runtime: &Handle) {
    let namespace = Arc::new(File::open(THREAD_NAMESPACE).expect("the namespace of this thread"));
    let gate = Arc::new(RwLock::new(()));
    let _closed = gate.write();
    let (report, reports) = mpsc::channel();
    let job = || {
        let (namespace, gate, report) = (namespace.clone(), gate.clone(), report.clone());
        move || {
            let was_inside = is_isolated();
            let _ = report.send(setns(&*namespace, CloneFlags::CLONE_NEWNET).map(|()| was_inside));
            drop(gate.read());
        }
    };
    let was_inside = || {
        let report = reports.recv_timeout(patience::deadline());
        let report = report.expect("a thread of the runtime is busy: call isolate() at the start of the test, not in a task");
        report.expect("a thread of the runtime enters the namespace")
    };
    if runtime.runtime_flavor() == RuntimeFlavor::MultiThread {
        for _ in 0..runtime.metrics().num_workers() {
            let job = job();
            runtime.spawn(async move { job() });
            was_inside();
        }
    }
    // Submit jobs to the blocking pool until one runs on a thread that is already in the new namespace. That shows that all idle threads
    // have been moved: when none is left, the pool spawns a new thread from the current one, and the new thread inherits the namespace.
    loop {
        runtime.spawn_blocking(job());
        if was_inside() {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn two_tests_bind_the_same_address_at_once() {
        let test = || {
            let listener = TcpListener::bind(next_address()).unwrap();
            TcpStream::connect("127.0.0.1:20000").unwrap();
            listener
        };
        let listeners = [(); 2].map(|()| std::thread::spawn(test).join().unwrap());
        assert_eq!(listeners[0].local_addr().unwrap(), listeners[1].local_addr().unwrap());
    }

    #[test]
    fn repeated_isolation_keeps_the_namespace_and_allocates_new_ports() {
        let listener = TcpListener::bind(next_address()).unwrap();
        isolate();
        TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(next_port(), 20_001);
        assert_eq!(next_subnet().host(7), Ipv4Addr::new(127, 1, 1, 7));
        assert_eq!(next_subnet().host(7), Ipv4Addr::new(127, 1, 2, 7));
    }

    #[test]
    fn child_process_is_inside_and_no_route_leads_out() {
        isolate();
        let devices = Command::new("cat").arg("/proc/net/dev").output().unwrap().stdout;
        let namespace = Command::new("readlink").arg(MAIN_NAMESPACE).output().unwrap().stdout;
        assert_eq!(namespace, format!("net:[{}]\n", inode(THREAD_NAMESPACE)).into_bytes());
        assert!(String::from_utf8(devices).unwrap().contains("lo:"));
        let routes = std::fs::read_to_string("/proc/thread-self/net/route").unwrap();
        assert_eq!(routes.lines().skip(1).count(), 0, "no route leaves the machine: {routes}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn existing_runtime_threads_enter_the_namespace_too() {
        tokio::task::spawn_blocking(|| ()).await.unwrap();
        isolate();
        let own = inode(THREAD_NAMESPACE);
        let barrier = Arc::new(std::sync::Barrier::new(8));
        let mut threads = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let barrier = barrier.clone();
            let namespace = move || {
                barrier.wait();
                inode(THREAD_NAMESPACE)
            };
            threads.spawn_blocking(namespace.clone());
            threads.spawn(async move { namespace() });
        }
        assert_eq!(threads.join_all().await, [own; 8]);
    }
}
