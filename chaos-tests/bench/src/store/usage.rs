//! Reads the resource usage of a process: CPU time, bytes written to disk, and memory.
//! Source: proc(5).
use anyhow::Context as _;
use serde::Serialize;

/// Clock ticks per second in `/proc/PID/stat`. The kernel always uses 100 in its interface to user space.
const TICKS: f64 = 100.0;

/// The CPU time, disk writes and memory of one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ProcessUsage {
    /// CPU seconds, user and system together.
    pub cpu_s: f64,
    /// Bytes that the process caused to be written to disk. The kernel counts whole pages.
    pub disk_bytes: u64,
    /// Resident memory in bytes, now.
    pub resident: u64,
    /// Greatest resident memory in bytes so far.
    pub peak: u64,
}

impl ProcessUsage {
    /// Reads the usage of the process `pid`.
    ///
    /// # Errors
    /// If the process has exited.
    pub fn of(pid: i32) -> anyhow::Result<Self> {
        let read = |what: &str| std::fs::read_to_string(format!("/proc/{pid}/{what}")).with_context(|| format!("process {pid} is gone"));
        Self::parse(&read("stat")?, &read("io")?, &read("status")?).with_context(|| format!("/proc/{pid} is not as expected"))
    }

    fn parse(stat: &str, io: &str, status: &str) -> Option<Self> {
        // The command is in parentheses and may itself contain parentheses and spaces.
        let fields: Vec<&str> = stat.get(stat.rfind(')')? + 1..)?.split_whitespace().collect();
        let ticks = |at: usize| fields.get(at)?.parse::<f64>().ok();
        let line = |text: &str, name: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix(name))?;
            found.split_whitespace().next()?.parse::<u64>().ok()
        };
        Some(Self {
            cpu_s: (ticks(11)? + ticks(12)?) / TICKS,
            disk_bytes: line(io, "write_bytes:")?,
            resident: line(status, "VmRSS:")? * 1024,
            peak: line(status, "VmHWM:")? * 1024,
        })
    }

    /// Returns the CPU time and disk writes since `earlier`. The memory fields keep their current values.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            cpu_s: self.cpu_s - earlier.cpu_s,
            disk_bytes: self.disk_bytes.saturating_sub(earlier.disk_bytes),
            ..*self
        }
    }
}

/// Returns the proportional set size (PSS) of a process in bytes: shared memory is divided among its users.
///
/// # Errors
/// If the process has exited.
pub fn proportional(pid: i32) -> anyhow::Result<u64> {
    rollup(pid, "Pss:")
}

/// Returns the private memory of a process in bytes: its heap and stacks, without its executable file.
///
/// # Errors
/// If the process has exited.
pub fn own_memory(pid: i32) -> anyhow::Result<u64> {
    rollup(pid, "Anonymous:")
}

/// Returns the CPU seconds of a process' living threads, exact to a nanosecond. Source: Linux, `Documentation/scheduler/sched-stats.rst`.
///
/// # Errors
/// If the process has exited.
pub fn exact_cpu_s(pid: i32) -> anyhow::Result<f64> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("process {pid} is gone"))?;
    let texts = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok());
    Ok(texts.filter_map(|text| text.split(' ').next()?.parse::<f64>().ok()).sum::<f64>() / 1e9)
}

fn rollup(pid: i32, field: &str) -> anyhow::Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).with_context(|| format!("process {pid} is gone"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kib.with_context(|| format!("/proc/{pid}/smaps_rollup is not as expected"))? * 1024)
}

/// Returns the CPU seconds of some work: those `used` in `seconds`, without idling, which takes `idle` cores.
///
/// Returns NaN, which fails every bound, if nothing is left, or if idling takes 90 % of the cores. The rest would be noise then.
pub fn cpu_above_idle(used: f64, idle: f64, seconds: f64) -> f64 {
    let rest = used - idle * seconds;
    if rest > 0.0 && idle < 0.9 * cores() { rest } else { f64::NAN }
}

fn cores() -> f64 {
    std::thread::available_parallelism().map_or(1, usize::from) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_cost_is_unknown_when_cores_are_saturated() {
        assert_eq!(cpu_above_idle(7.5, 0.25, 2.0), 7.0);
        assert!(cpu_above_idle(0.5, 0.25, 2.0).is_nan());
        assert!(cpu_above_idle(199.0 * cores(), 0.99 * cores(), 200.0).is_nan());
    }

    #[test]
    fn process_usage_is_parsed_from_procfs() {
        let stat = "7 (a) b) S 1 1 1 0 -1 4194560 1 0 0 0 150 50 0 0 20 0 1 0 777 1 1";
        let io = "rchar: 1\nwchar: 2\nsyscr: 3\nsyscw: 4\nread_bytes: 5\nwrite_bytes: 8192\ncancelled_write_bytes: 1\n";
        let usage = ProcessUsage::parse(stat, io, "Name:\tx\nVmHWM:\t  20 kB\nVmRSS:\t  10 kB\n").unwrap();
        let expected = ProcessUsage {
            cpu_s: 2.0,
            disk_bytes: 8192,
            resident: 10 << 10,
            peak: 20 << 10,
        };
        assert_eq!(usage, expected);
        assert_eq!(
            usage
                .since(&ProcessUsage {
                    cpu_s: 0.5,
                    disk_bytes: 4096,
                    ..usage
                })
                .disk_bytes,
            4096
        );
        assert!(ProcessUsage::parse("7 (a) S", io, "").is_none());
    }

    #[test]
    fn memory_usage_of_own_process_is_positive() {
        let me = i32::try_from(std::process::id()).unwrap();
        let used = ProcessUsage::of(me).unwrap();
        assert!(used.resident > 0 && used.peak >= used.resident);
        assert!(proportional(me).unwrap() > 0);
    }
}
