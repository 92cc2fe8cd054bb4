//! Redirects a machine's traffic to its sidecar, with one nftables table and routes for virtual IPs.
//!
//! [`ruleset::ruleset`] builds the table from settings and changes nothing; [`RedirectInstaller`] installs and uninstalls it on this machine;
//! [`TransparentProxyCommand`] is `dataplane transparent-proxy`.
//!
//! Invariants, each with a test in `tests/it`:
//! - A change is applied completely or not at all, and can be repeated.
//! - Open connections survive a change, and an uninstall.
//! - While `keep` runs, a reload of the firewall lets nobody in, and breaks no connection.
//! - An application does not take the sidecar's calls for local ones.
//! - The ports of the SSH server are never redirected.
//! - DNS is only redirected while a resolver runs.

mod bypass;
mod command;
pub mod config;
mod conflicts;
mod copy;
mod firewall;
mod host;
mod keep;
pub mod machine;
mod netlink;
mod persist;
pub mod plan;
pub mod ruleset;
mod show;
mod table;
pub mod tools;
pub mod values;

pub use command::TransparentProxyCommand;
pub use config::Config;
pub use host::{Error, RedirectInstaller, UninstallResult};
pub use machine::MachineInspector;
pub use persist::SystemdFiles;
pub use ruleset::RulesetSettings;
pub use show::{RedirectReport, RedirectState};
pub use tools::NetworkTools;
