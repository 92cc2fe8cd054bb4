//! Finds orphaned Envoys from an earlier start of this proxy, and stops them before the new Envoy needs their ports.
//!
//! An Envoy is stopped only if its parent program has exited. Such an Envoy is recognised by the bootstrap file in its arguments. That file
//! must be in the working folder that this process has locked, or in an unlocked temporary folder of the same proxy.
//!
//! Normally the kernel kills Envoy when its parent program exits ([`super::guard`]). This does not work if the Envoy binary has privileges
//! of its own, such as file capabilities (man 2 prctl, PR_SET_PDEATHSIG). Envoy then keeps serving after a `kill -9` of the parent.
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Deserialize;
use tracing::{info, warn};
use ursa_runtime::lease::within;
use ursa_runtime::lock::DataFolderLock;
use ursa_runtime::{CancellationToken, heartbeat};

/// Names of temporary working folders begin with this.
pub const TEMPORARY: &str = "ursa-proxy-";
/// Envoy's configuration, in the working folder.
pub const BOOTSTRAP: &str = "bootstrap.yaml";
/// Interval for polling whether an orphaned Envoy has exited after a signal. Polling is needed because that Envoy is not a child of this
/// process.
const PERIOD: Duration = Duration::from_millis(50);
/// Where Linux keeps the capabilities of a file (man 7 capabilities).
const CAPABILITIES: &str = "security.capability";
/// File mode bits.
const WRITABLE_BY_OTHERS: u32 = 0o022;
const SET_USER_ID: u32 = 0o4000;
const SET_GROUP_ID: u32 = 0o2000;
/// Maximum size of a bootstrap. A typical one has a few tens of KiB, plus the CA.
pub(crate) const MAX_BOOTSTRAP: u64 = 4 * 1024 * 1024;

/// Stops the orphaned Envoy processes from an earlier start of this proxy. `node` is this proxy's node id in Envoy's configuration. `grace`
/// is the time between SIGTERM and SIGKILL.
pub async fn end(work_dir: &Path, node: &str, grace: Duration) {
    let found: Vec<Pid> = running()
        .filter(|(_, folder)| is_left_behind(folder, work_dir, node))
        .map(|(pid, _)| pid)
        .collect();
    for pid in found {
        warn!(%pid, "a leftover Envoy of this proxy still holds its ports: terminating it");
        stop(pid, grace).await;
    }
}

/// Stops the Envoy of a failed hot restart, if it has outlived its program.
pub(crate) async fn end_epoch(work_dir: &Path, epoch: u32, grace: Duration) {
    let found = running().filter(|(pid, folder)| folder == work_dir && epoch_of(*pid) == Some(epoch));
    for (pid, _) in Vec::from_iter(found) {
        stop(pid, grace).await;
    }
}

async fn stop(pid: Pid, grace: Duration) {
    let first = if epoch_of(pid).is_some() { Signal::SIGINT } else { Signal::SIGTERM };
    for signal in [first, Signal::SIGKILL] {
        match kill(pid, signal) {
            Ok(()) => {}
            Err(Errno::ESRCH) => return,
            Err(error) => return warn!(%pid, %error, "cannot terminate the leftover Envoy: run `kill {pid}` as its user"),
        }
        if within(grace, gone(pid)).await.is_ok() {
            return info!(%pid, %signal, "the leftover Envoy has exited");
        }
    }
}

/// Returns the `--restart-epoch` of an Envoy that takes part in hot restarts.
fn epoch_of(pid: Pid) -> Option<u32> {
    let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let mut arguments = arguments
        .split(|byte| *byte == 0)
        .skip_while(|argument| *argument != b"--restart-epoch");
    str::from_utf8(arguments.nth(1)?).ok()?.parse().ok()
}

/// Returns when the process has ended.
async fn gone(pid: Pid) {
    let mut ticker = heartbeat::every(PERIOD, &CancellationToken::new());
    while !has_ended(pid) {
        ticker.tick().await;
    }
}

/// Whether the process has exited or is a zombie. An empty command line does not prove this, because an exiting process loses its command
/// line before it releases its ports.
fn has_ended(pid: Pid) -> bool {
    let state = |stat: String| stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['Z', 'X']));
    std::fs::read_to_string(format!("/proc/{pid}/stat")).map_or(true, state)
}

/// Lists all Envoys on this machine whose arguments match those of [`super::EnvoyCommandLine`], each with its working folder.
fn running() -> impl Iterator<Item = (Pid, PathBuf)> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|process| {
        let pid = Pid::from_raw(process.file_name().to_str()?.parse().ok()?);
        Some((pid, folder_of(pid)?))
    })
}

fn folder_of(pid: Pid) -> Option<PathBuf> {
    // The file is empty if the process has ended.
    let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    folder_in(&arguments)
}

/// Finds the bootstrap's folder in a process's arguments. Each argument ends with a NUL byte.
fn folder_in(arguments: &[u8]) -> Option<PathBuf> {
    let arguments: Vec<&[u8]> = arguments.split(|byte| *byte == 0).collect();
    let bootstrap = arguments.windows(3).find_map(|three| match three {
        [b"--config-path", path, b"--disable-hot-restart" | b"--restart-epoch"] => Some(Path::new(OsStr::from_bytes(path))),
        _ => None,
    })?;
    let folder = bootstrap.parent()?;
    (bootstrap.file_name()? == BOOTSTRAP && folder.is_absolute()).then(|| folder.to_owned())
}

fn is_left_behind(folder: &Path, work_dir: &Path, node: &str) -> bool {
    let is_ours = folder == work_dir || matches!((folder.canonicalize(), work_dir.canonicalize()), (Ok(a), Ok(b)) if a == b);
    let is_temporary = || {
        folder
            .file_name()
            .is_some_and(|name| name.as_bytes().starts_with(TEMPORARY.as_bytes()))
    };
    is_ours
        || (is_temporary() && is_private(folder) && node_in(folder).is_some_and(|id| id == node) && DataFolderLock::acquire(folder).is_ok())
}

/// Whether only the current user can write to the folder. This matters because locking the folder writes a file in it, and that write would
/// follow a symlink that another user had placed there.
fn is_private(folder: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    std::fs::symlink_metadata(folder).is_ok_and(|found| found.is_dir() && found.uid() == user && found.mode() & WRITABLE_BY_OTHERS == 0)
}

/// Returns the Envoy node id from the bootstrap file in `folder`.
fn node_in(folder: &Path) -> Option<String> {
    #[derive(Deserialize)]
    struct Bootstrap {
        node: Node,
    }
    #[derive(Deserialize)]
    struct Node {
        id: String,
    }
    let text = ursa_runtime::text::read(&folder.join(BOOTSTRAP), MAX_BOOTSTRAP).ok()?;
    let bootstrap: Bootstrap = serde_saphyr::from_str(&text).ok()?;
    Some(bootstrap.node.id)
}

/// Checks whether the binary has a privilege that stops the kernel from killing Envoy when this program exits. Returns the privilege and the command
/// that removes it.
pub fn outlives_us(envoy: &Path) -> Option<(&'static str, &'static str)> {
    let (user, group) = (rustix::process::geteuid(), rustix::process::getegid());
    let path = located(envoy)?;
    let file = std::fs::metadata(&path).ok()?;
    let has = |bit| file.mode() & bit != 0;
    if has(SET_USER_ID) && file.uid() != user.as_raw() || has(SET_GROUP_ID) && file.gid() != group.as_raw() {
        return Some(("the set-user-ID or set-group-ID bit", "chmod ug-s"));
    }
    // File capabilities give root no extra privileges. So for root, the kernel still kills Envoy when this program exits.
    (!user.is_root() && has_capabilities(&path)).then_some(("file capabilities", "setcap -r"))
}

fn has_capabilities(path: &Path) -> bool {
    rustix::fs::getxattr_query(path, CAPABILITIES).is_ok_and(|size| size > 0)
}

/// Resolves the binary's name to a file. A bare name is searched for on PATH.
fn located(envoy: &Path) -> Option<PathBuf> {
    if envoy.components().count() > 1 {
        return Some(envoy.to_owned());
    }
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|folder| folder.join(envoy))
        .find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;
    use std::process::{Child, Command};

    use crate::envoy::{EnvoyCommandLine, EnvoyLogTarget, LogFile};

    /// Starts a process that looks like an Envoy for the node `node`, with its bootstrap in `folder`.
    fn start(program: &Path, folder: &Path, node: &str) -> Child {
        ursa_runtime::fs::create_dir(folder, 0o700).unwrap();
        let bootstrap = folder.join(BOOTSTRAP);
        std::fs::write(&bootstrap, format!("{{node: {{id: {node}}}, admin: {{}}}}")).unwrap();
        let launch = EnvoyCommandLine {
            envoy: program.to_owned(),
            bootstrap,
            log: EnvoyLogTarget::File(LogFile::new(folder.join("envoy.log"))),
            drain_time: Duration::from_secs(1),
            log_level: "info".into(),
            component_log_level: None,
            concurrency: None,
            cpuset_threads: false,
            guarded: false,
            epoch: None,
            call_log: None,
            module: None,
            environment: Vec::new(),
        };
        let process = Command::new(program).args(launch.arguments()).spawn().unwrap();
        // The process exists a moment before its arguments are visible.
        while folder_of(pid(&process)).is_none() {
            std::thread::yield_now();
        }
        process
    }

    fn pid(process: &Child) -> Pid {
        Pid::from_raw(i32::try_from(process.id()).unwrap())
    }

    #[tokio::test]
    async fn only_leftover_envoys_of_an_earlier_run_are_killed() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let program = crate::testing::script(dir, "fake-envoy", "while sleep 0.2; do :; done");
        let stubborn = crate::testing::script(dir, "stubborn-envoy", "trap '' TERM; while sleep 0.2; do :; done");
        let work_dir = dir.join("w");
        // Use a unique Envoy node id. Otherwise a proxy in another test could stop these processes as its own orphans.
        let node = &format!("default.leftover-{}", std::process::id());
        let ended = [
            start(&stubborn, &work_dir, node),
            start(&program, &dir.join("ursa-proxy-of-a-run-that-is-gone"), node),
        ];
        let held = dir.join("ursa-proxy-of-a-run-that-lives");
        let open = dir.join("ursa-proxy-that-anybody-may-write-to");
        let left_alone = [
            start(&program, &dir.join("v"), node),
            start(&program, &dir.join("ursa-proxy-of-another"), &format!("{node}-other")),
            start(&program, &held, node),
            start(&program, &open, node),
        ];
        std::fs::set_permissions(&open, std::fs::Permissions::from_mode(0o777)).unwrap();
        let _lock = DataFolderLock::acquire(&held).unwrap();
        end(&work_dir, node, Duration::from_millis(500)).await;
        for mut process in ended {
            // On a busy machine, a killed process may need more than half a second to disappear.
            let ended = within(Duration::from_secs(10), gone(pid(&process))).await;
            assert!(ended.is_ok(), "{process:?}");
            process.wait().unwrap();
        }
        for mut process in left_alone {
            assert!(process.try_wait().unwrap().is_none(), "{process:?}");
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    #[test]
    fn work_folder_is_recognised_only_in_our_envoy_command_line() {
        let folder = |arguments: &str| folder_in(arguments.replace(' ', "\0").as_bytes());
        let ours = "/usr/bin/envoy --config-path /w/bootstrap.yaml --disable-hot-restart --drain-strategy immediate ";
        assert_eq!(folder(ours), Some("/w".into()));
        assert_eq!(folder("envoy --config-path /w/envoy.yaml --disable-hot-restart "), None);
        assert_eq!(folder("envoy --config-path bootstrap.yaml --disable-hot-restart "), None);
        assert_eq!(folder("vi /w/bootstrap.yaml "), None);
        assert_eq!(folder(""), None);
    }

    #[test]
    fn file_capabilities_of_the_binary_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("envoy");
        std::fs::write(&file, "").unwrap();
        assert!(!has_capabilities(&file));
        // The kernel's encoding of cap_net_bind_service=ep. The first word is revision 2 with the "effective" flag. Then come the permitted and
        // inheritable bits, low words first.
        let words: [u32; 5] = [0x0200_0001, 1 << 10, 0, 0, 0];
        let value: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        match rustix::fs::setxattr(&file, CAPABILITIES, &value, rustix::fs::XattrFlags::empty()) {
            Ok(()) => assert!(has_capabilities(&file)),
            Err(error) => ursa_test_kit::skip(&format!("it needs root to set the capabilities of a file ({error})")),
        }
    }
}
