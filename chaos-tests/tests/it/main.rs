//! Tests of the whole system, and of the tools that test it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod access;
mod bench;
mod callers;
mod check;
mod clouds;
mod drain;
mod first_hour;
mod gui;
mod in_effect;
mod leaks;
mod machines;
mod migration_judge;
mod multi_zone;
mod no_timer_on_the_path;
mod on_demand;
mod orderly_stop;
mod outages;
mod providers;
mod prune;
mod recovery_kit;
mod released;
mod rollouts;
mod scale;
mod scenarios;
mod settings;
mod stored_config;
mod streams;
mod together;
mod traffic;
mod zone_nodes;

/// Moves the test into its own network namespace. Returns the first of ten loopback addresses that the test's mesh can use.
fn address() -> std::net::Ipv4Addr {
    ursa_test_kit::network::isolate();
    [127, 192, 221, 10].into()
}

/// Returns the folder of the built programs. Skips the test if one of `names` is not there.
fn programs(names: &[&str]) -> Option<&'static std::path::Path> {
    ursa_test_kit::programs::beside(env!("CARGO_BIN_EXE_chaos"), names)
}

/// Returns the processes whose command line has this option, with a value that begins with `start`.
fn processes_with(option: &str, start: &std::path::Path) -> Vec<nix::unistd::Pid> {
    let wanted = format!("{option}\0{}", start.display());
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    let ours = all.filter(|process| std::fs::read_to_string(process.path().join("cmdline")).is_ok_and(|line| line.contains(&wanted)));
    Vec::from_iter(ours.filter_map(|process| Some(nix::unistd::Pid::from_raw(process.file_name().to_str()?.parse().ok()?))))
}
