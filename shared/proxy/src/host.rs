//! Facts about this machine, for the bootstrap request and for Envoy's flags. They are read from the same files as kuma-dp does.
use std::path::{Path, PathBuf};

/// Where distributions keep the bundle of trusted CAs; the first that exists is taken.
const CA_BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// The file that lists the cgroups of this process. In a container, it names the root cgroup, which has the container's limits.
const OWN_GROUPS: &str = "/proc/self/cgroup";
/// A cgroup controller: its name, its limit file in cgroup v1, and its limit file in cgroup v2.
type Controller = [&'static str; 3];
const MEMORY: Controller = ["memory", "memory.limit_in_bytes", "memory.max"];
const CPU: Controller = ["cpu", "cpu.cfs_quota_us", "cpu.max"];
const SIDECAR_WORKERS: u32 = 2;
/// cgroup 1 writes a number near 2^63 for "no limit".
const NO_LIMIT: u64 = 1 << 60;
/// Lists the machine's IPv6 addresses, one per line. The file is missing if the kernel has no IPv6.
const IPV6_ADDRESSES: &str = "/proc/net/if_inet6";
/// The address `::1`, in the format of `/proc/net/if_inet6`.
const IPV6_LOOPBACK: &str = "00000000000000000000000000000001";

/// Path of the system's CA bundle, if it has one at a known place.
pub fn system_ca_path() -> Option<&'static Path> {
    CA_BUNDLES.iter().map(Path::new).find(|path| path.is_file())
}

/// Returns the memory that Envoy may use, in bytes: the limit of its cgroup, or else a share of the machine's memory. It is 0 if neither
/// is known.
pub fn memory_limit() -> u64 {
    let of_machine = || share_of_machine(&std::fs::read_to_string("/proc/meminfo").ok()?);
    limits(MEMORY).min().or_else(of_machine).unwrap_or(0)
}

/// Returns half of the memory in `/proc/meminfo`, because the application needs some too. A small machine gives up to 1 GiB.
fn share_of_machine(meminfo: &str) -> Option<u64> {
    let total = parse_limit(meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?).saturating_mul(1024);
    Some((total / 2).max(total.min(1 << 30)))
}

/// Returns the hard limit of open files, to which Envoy raises its own limit. It is 0 if there is none.
pub fn open_file_limit() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum.unwrap_or(0)
}

/// Returns the number of worker threads for a sidecar: its CPU limit, or two without a limit. Each worker costs memory and has its own connections.
pub fn sidecar_workers() -> u32 {
    // `available_parallelism` counts the CPUs that the process may run on, capped by its cgroup CPU limit.
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| u32::try_from(cpus.get()).unwrap_or(u32::MAX));
    if limits(CPU).next().is_some() {
        cpus
    } else {
        cpus.min(SIDECAR_WORKERS)
    }
}

/// Returns the limits that a cgroup controller (CPU or memory) sets for this process.
fn limits(controller: Controller) -> impl Iterator<Item = u64> {
    let groups = std::fs::read_to_string(OWN_GROUPS).unwrap_or_default();
    let texts = limit_files(&groups, controller)
        .into_iter()
        .filter_map(|file| std::fs::read_to_string(file).ok());
    texts.map(|text| parse_limit(&text)).filter(|limit| *limit > 0)
}

/// Returns the paths of the cgroup limit files that apply to a process: the file of its own cgroup, such as a systemd unit's, and the files
/// of all parent cgroups. Source: cgroups(7), "/proc/PID/cgroup".
fn limit_files(groups: &str, [controller, file_1, file_2]: Controller) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for group in groups.lines() {
        let mut parts = group.splitn(3, ':').skip(1);
        let (root, file) = match parts.next() {
            Some("") => ("", file_2),
            Some(controllers) if controllers.split(',').any(|name| name == controller) => (controller, file_1),
            _ => continue,
        };
        let group = Path::new(parts.next().unwrap_or_default().trim_start_matches('/'));
        files.extend(
            group
                .ancestors()
                .map(|above| Path::new("/sys/fs/cgroup").join(root).join(above).join(file)),
        );
    }
    files
}

/// Reads the first number of a limit's file; 0 if there is no limit.
fn parse_limit(text: &str) -> u64 {
    let first = text.split_whitespace().next().unwrap_or_default();
    first.parse().ok().filter(|limit| *limit < NO_LIMIT).unwrap_or(0)
}

/// Does this machine have an IPv6 loopback address?
pub fn has_ipv6() -> bool {
    std::fs::read_to_string(IPV6_ADDRESSES).is_ok_and(|text| text.lines().any(|line| line.starts_with(IPV6_LOOPBACK)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_are_read_as_the_kernel_writes_them() {
        assert_eq!(parse_limit("536870912\n"), 536_870_912);
        assert_eq!(parse_limit("max\n"), 0);
        assert_eq!(parse_limit("9223372036854771712\n"), 0);
        assert_eq!(parse_limit(""), 0);
        let share = |kib: u64| share_of_machine(&format!("MemTotal:  {kib} kB\nMemFree: 1 kB\n")).unwrap() >> 20;
        assert_eq!([512 << 10, 1536 << 10, 8 << 20].map(share), [512, 1024, 4096]);
    }

    #[test]
    fn memory_limits_of_all_parent_cgroups_apply() {
        let text = |groups: &str| {
            limit_files(groups, MEMORY)
                .iter()
                .map(|file| file.display().to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(text("0::/\n"), ["/sys/fs/cgroup/memory.max"], "a container");
        let unit = "/sys/fs/cgroup/system.slice/ursa-sidecar@web.service/memory.max";
        let above = ["/sys/fs/cgroup/system.slice/memory.max", "/sys/fs/cgroup/memory.max"];
        assert_eq!(text("0::/system.slice/ursa-sidecar@web.service\n"), [&[unit], &above[..]].concat());
        let first = "5:cpu,cpuacct:/a\n4:memory:/a\n";
        let files = [
            "/sys/fs/cgroup/memory/a/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
        ];
        assert_eq!(text(first), files);
    }
}
