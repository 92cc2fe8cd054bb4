//! Checks that the limit of open files is high enough for a number of connections, in this process and its children.
//! Source: proc(5), `/proc/self/limits`.
use anyhow::Context as _;

/// File descriptors needed besides the connections: files of the store, logs, the REST API.
const OTHERS: usize = 300;

/// Checks that the limit of open files allows this many connections.
///
/// # Errors
/// If the limit is too low. The error says how to raise it.
pub fn require(connections: usize) -> anyhow::Result<()> {
    let limits = std::fs::read_to_string("/proc/self/limits").context("cannot read how many files may be open")?;
    check(&limits, connections + OTHERS)
}

fn check(limits: &str, wanted: usize) -> anyhow::Result<()> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    let mut words = line.unwrap_or_default().split_whitespace();
    // "unlimited" does not parse as a number, and means no limit.
    let mut limit = || words.next().map_or(usize::MAX, |word| word.parse().unwrap_or(usize::MAX));
    let (soft, hard) = (limit(), limit());
    let way_out = if hard >= wanted {
        format!("`ulimit -n {wanted}` in this shell allows them")
    } else {
        format!(
            "the most that you can ask for is {hard}: root raises that with `nofile` in /etc/security/limits.conf, or `--ulimit nofile={wanted}` for a container"
        )
    };
    anyhow::ensure!(
        soft >= wanted,
        "too few file descriptors: {wanted} are needed, one for each connection and some more; {soft} are allowed; {way_out}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_open_file_limit_error_says_how_to_raise_it() {
        let limits =
            |soft: &str, hard: &str| format!("Limit  Soft Limit  Hard Limit  Units\nMax open files    {soft}    {hard}    files\n");
        check(&limits("2000", "2000"), 2000).unwrap();
        check(&limits("unlimited", "unlimited"), 1 << 40).unwrap();
        let soft = check(&limits("1024", "4096"), 2000).unwrap_err().to_string();
        assert!(soft.contains("1024 are allowed") && soft.contains("`ulimit -n 2000`"), "{soft}");
        let hard = check(&limits("1024", "1500"), 2000).unwrap_err().to_string();
        assert!(hard.contains("is 1500: root raises that"), "{hard}");
        require(1).unwrap();
    }
}
