//! The command `dataplane transparent-proxy`: its flags and its output.
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use ursa_runtime::error::ErrorChain;

use crate::config::{CapturedIpFamilies, Config};
use crate::firewall;
use crate::host::{Error, RedirectInstaller, UninstallResult};
use crate::persist::SystemdFiles;
use crate::plan;
use crate::ruleset::RulesetSettings;
use crate::show::RedirectReport;
use crate::values::{InterfaceName, IpNetwork, PortExclusion, PortRange, UnixUser};

/// `dataplane transparent-proxy ...`
#[derive(Debug, Subcommand)]
pub enum TransparentProxyCommand {
    /// Redirect this machine's traffic to its sidecar; run it again to replace the settings
    #[command(after_help = AFTER_INSTALL, after_long_help = AFTER_INSTALL)]
    Install(Box<RedirectInstallArgs>),
    /// Stop redirecting: new connections reach the application directly, and open ones through the sidecar can finish
    Uninstall(RedirectUninstallArgs),
    /// Show what is redirected, what is excluded, and any problems
    Show(RedirectShowArgs),
    /// Print as JSON which of these ports a firewall of this machine closes
    #[command(hide = true)]
    Closed {
        /// Ports that a program listens on
        #[arg(value_name = "PORT")]
        direct: Vec<u16>,
        /// Ports at which a sidecar receives redirected connections
        #[arg(long, value_name = "PORTS", value_delimiter = ',')]
        redirected: Vec<u16>,
    },
    /// Reinstall the rules whenever they are removed; the unit that `install --persist` writes runs this
    #[command(hide = true)]
    Keep {
        /// Settings of `install`
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Hold a copy of the rules that a reload of the firewall cannot remove
        #[arg(long, env = "URSA_REDIRECT_COPY", value_name = "BOOL", value_parser = BoolishValueParser::new())]
        copy: Option<bool>,
    },
    /// Turn DNS redirection on or off; the unit of the resolver runs this
    Dns {
        /// Whether DNS queries are redirected to the resolver
        #[arg(value_name = "on|off")]
        state: DnsRedirectFlag,
    },
}

/// Whether DNS queries are redirected.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum DnsRedirectFlag {
    /// Redirect DNS queries.
    On,
    /// Do not redirect DNS queries.
    Off,
}

const AFTER_INSTALL: &str = "\
Examples:
  dataplane transparent-proxy install --inbound-ports 8080             the application listens on 8080
  dataplane transparent-proxy install --redirect-inbound=false         it only calls others
  dataplane transparent-proxy install --inbound-ports 8080 --dry-run   prints a script that does the same, needs no root

Port 22 and whatever else the SSH server listens on are not redirected, unless --redirect-ssh says so.";

const CAPTURED: &str = "What is redirected";
const FREE: &str = "What is left alone";
const SIDECAR: &str = "The sidecar";

/// Flags of `install`.
#[derive(Debug, Args)]
pub struct RedirectInstallArgs {
    /// Settings file (YAML or JSON) whose keys are these flags with underscores; flags override it; - reads standard input
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Print a script that does the same, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Keep the redirection after a reboot or a reload of the firewall: writes a systemd unit and its settings file [default: true where systemd runs]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    persist: Option<bool>,

    /// Write the files of --persist below this folder, for example to build a machine image
    #[arg(long, value_name = "DIR", default_value = "/", hide_short_help = true)]
    root: PathBuf,

    /// Ports that the application listens on, such as 8080,9090
    #[arg(long, value_name = "PORTS", value_delimiter = ',', help_heading = CAPTURED)]
    inbound_ports: Vec<PortRange>,

    /// Redirect inbound connections; false for an application that only makes calls [default: true]
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, help_heading = CAPTURED)]
    redirect_inbound: Option<bool>,

    /// Every outbound connection, not only those to the mesh; without --inbound-ports every inbound one too, as in a Pod
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, help_heading = CAPTURED)]
    capture_all: Option<bool>,

    /// The ranges of the zone's setting virtual_ips [default: 241.0.0.0/8,242.0.0.0/8,243.0.0.0/8]
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',', help_heading = CAPTURED)]
    virtual_ips: Vec<IpNetwork>,

    /// The ports of the SSH server too. Do not use this if you reach the machine by SSH: only mesh clients could then connect
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, help_heading = CAPTURED)]
    redirect_ssh: Option<bool>,

    /// DNS queries to the nameservers of resolv.conf, while the resolver runs
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, help_heading = CAPTURED)]
    redirect_dns: Option<bool>,

    /// All DNS queries, while the resolver runs
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new(), num_args = 0..=1, default_missing_value = "true", require_equals = true, help_heading = CAPTURED)]
    redirect_all_dns_traffic: Option<bool>,

    /// IP families to redirect [default: dualstack]
    #[arg(long, value_name = "MODE", help_heading = CAPTURED)]
    ip_family_mode: Option<CapturedIpFamilies>,

    /// Inbound ports, such as 443,3000-3010
    #[arg(long, value_name = "PORTS", value_delimiter = ',', help_heading = FREE)]
    exclude_inbound_ports: Vec<PortRange>,

    /// Destination ports of outbound connections
    #[arg(long, value_name = "PORTS", value_delimiter = ',', help_heading = FREE)]
    exclude_outbound_ports: Vec<PortRange>,

    /// Callers, such as 10.0.0.1,fd00::/8: they reach the application directly
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',', help_heading = FREE)]
    exclude_inbound_ips: Vec<IpNetwork>,

    /// Destination networks, such as 10.0.0.0/8
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',', help_heading = FREE)]
    exclude_outbound_ips: Vec<IpNetwork>,

    /// Outbound ports of some users, as PROTOCOL:PORTS:USER, such as tcp:3000-5000:106-108, 53:106 or 106; repeat it for several
    #[arg(long, value_name = "RULE", help_heading = FREE)]
    exclude_outbound_ports_for_uids: Vec<PortExclusion>,

    /// Network interfaces, in both directions, such as wg0
    #[arg(long, value_name = "NAMES", value_delimiter = ',', help_heading = FREE)]
    exclude_interfaces: Vec<InterfaceName>,

    /// User that the sidecar runs as, by name or id [default: id 5678, or kuma-dp]
    #[arg(long, value_name = "USER", help_heading = SIDECAR)]
    kuma_dp_user: Option<UnixUser>,

    /// The sidecar's port for inbound connections [default: 15006]
    #[arg(long, value_name = "PORT", help_heading = SIDECAR)]
    redirect_inbound_port: Option<u16>,

    /// The sidecar's port for outbound connections [default: 15001]
    #[arg(long, value_name = "PORT", help_heading = SIDECAR)]
    redirect_outbound_port: Option<u16>,

    /// The sidecar's port for DNS [default: 15053]
    #[arg(long, value_name = "PORT", help_heading = SIDECAR)]
    redirect_dns_port: Option<u16>,

    /// The nameservers of a Pod, instead of those of resolv.conf: for the agent of the CNI plugin
    #[arg(long, value_name = "ADDRESS", hide = true, conflicts_with = "persist")]
    nameserver: Vec<IpAddr>,

    #[command(flatten)]
    kuma: KumaArgs,
}

/// Flags of kumactl that have no meaning here. They are accepted, so that scripts need not change.
#[derive(Debug, Args)]
struct KumaArgs {
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    verbose: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    drop_invalid_packets: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    iptables_logs: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    disable_comments: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    skip_dns_conntrack_zone_split: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    redirect_inbound_insert_instead_of_append: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    redirect_outbound_insert_instead_of_append: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    store_firewalld: Option<String>,
    #[arg(long, hide = true)]
    wait: Option<String>,
    #[arg(long, hide = true)]
    wait_interval: Option<String>,
    #[arg(long, hide = true)]
    max_retries: Option<String>,
    #[arg(long, hide = true)]
    sleep_between_retries: Option<String>,
    #[arg(long, hide = true)]
    iptables_executables: Option<String>,
    #[arg(long, hide = true)]
    vnet: Vec<String>,
}

impl KumaArgs {
    /// Returns the warnings about the given flags.
    fn warnings(&self) -> Vec<String> {
        let without_effect = [
            ("--verbose", &self.verbose),
            ("--drop-invalid-packets", &self.drop_invalid_packets),
            ("--iptables-logs", &self.iptables_logs),
            ("--disable-comments", &self.disable_comments),
            ("--skip-dns-conntrack-zone-split", &self.skip_dns_conntrack_zone_split),
            (
                "--redirect-inbound-insert-instead-of-append",
                &self.redirect_inbound_insert_instead_of_append,
            ),
            (
                "--redirect-outbound-insert-instead-of-append",
                &self.redirect_outbound_insert_instead_of_append,
            ),
            ("--wait", &self.wait),
            ("--wait-interval", &self.wait_interval),
            ("--max-retries", &self.max_retries),
            ("--sleep-between-retries", &self.sleep_between_retries),
            ("--iptables-executables", &self.iptables_executables),
        ];
        let given = without_effect.iter().filter(|(_, value)| value.is_some());
        let mut warnings: Vec<String> = given
            .map(|(flag, _)| format!("{flag} has no effect: the rules are nftables', not iptables'"))
            .collect();
        if self.store_firewalld.is_some() {
            warnings
                .push("--store-firewalld has no effect: firewalld leaves these rules alone; --persist keeps them over a reboot".to_owned());
        }
        if !self.vnet.is_empty() {
            warnings.push("--vnet has no effect: traffic of containers on this machine is not redirected".to_owned());
        }
        warnings
    }
}

/// Flags of `uninstall`.
#[derive(Debug, Args)]
pub struct RedirectUninstallArgs {
    /// Remove everything at once: connections through the sidecar break
    #[arg(long)]
    now: bool,

    /// Print a script that does the same, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Where the files of `install --persist` are
    #[arg(long, value_name = "DIR", default_value = "/", hide_short_help = true)]
    root: PathBuf,
}

/// Flags of `show`.
#[derive(Debug, Args)]
pub struct RedirectShowArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = ShowFormat::Text)]
    output: ShowFormat,

    /// Where the files of `install --persist` are
    #[arg(long, value_name = "DIR", default_value = "/", hide_short_help = true)]
    root: PathBuf,
}

/// Format of `show`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum ShowFormat {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Host(#[from] Error),
    #[error(transparent)]
    Config(#[from] ursa_runtime::config::Error),
    #[error("cannot find out where this program is, which the unit must start")]
    Program(#[source] std::io::Error),
}

impl TransparentProxyCommand {
    /// Runs the command, and prints any error.
    pub fn run(&self) -> ExitCode {
        let done = match self {
            Self::Install(args) => args.run(),
            Self::Uninstall(args) => args.run(),
            Self::Show(args) => args.run(),
            Self::Keep { config, copy } => keep(config, copy.unwrap_or(true)),
            Self::Closed { direct, redirected } => {
                let host = RedirectInstaller::default();
                let [direct, redirected] = [direct, redirected].map(|ports| ports.iter().copied().collect());
                println!("{}", json!(firewall::closed(&host.tools, &host.machine, &direct, &redirected)));
                Ok(())
            }
            Self::Dns {
                state: DnsRedirectFlag::On,
            } => dns_on(),
            Self::Dns {
                state: DnsRedirectFlag::Off,
            } => RedirectInstaller::default().dns_off().map_err(Failure::from),
        };
        match done {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("error: {}", ErrorChain(&error));
                ExitCode::FAILURE
            }
        }
    }
}

fn keep(settings: &Path, with_copy: bool) -> Result<(), Failure> {
    let host = RedirectInstaller::default();
    let install = || {
        // Read the file each time, because another `install --persist` may have changed it.
        let config: Config = ursa_runtime::config::load_with_env(Some(settings), [], json!({}))?;
        match host.install(&config, None) {
            // Storing the checksum fails if the table is removed again meanwhile. The next pass installs it.
            Ok(_) | Err(Error::Checksum(_)) => Ok(()),
            Err(error) => Err(Failure::from(error)),
        }
    };
    // `uninstall` removes the file.
    host.keep(with_copy, || settings.exists(), install)
}

fn dns_on() -> Result<(), Failure> {
    if !RedirectInstaller::default().dns_on()? {
        eprintln!("warning: nobody listens on the resolver's port: names are not resolved until it runs, or until `dns off`");
    }
    Ok(())
}

fn host(root: &Path) -> RedirectInstaller {
    RedirectInstaller {
        files: SystemdFiles::below(root),
        ..RedirectInstaller::default()
    }
}

impl RedirectInstallArgs {
    fn run(&self) -> Result<(), Failure> {
        for warning in self.kuma.warnings() {
            eprintln!("warning: {warning}");
        }
        // Only the file and flags apply. Environment variables are meant for `dataplane run`.
        let file = self.config.as_deref();
        let file = file.map(|file| if file == Path::new("-") { Path::new("/dev/stdin") } else { file });
        let config: Config = ursa_runtime::config::load_with_env(file, [], self.overrides())?;
        let mut host = host(&self.root);
        host.machine = host.machine.with_nameservers(self.nameserver.clone());
        let persists = self.persist.unwrap_or_else(|| self.persists_by_default(&host));
        let program = persists.then(std::env::current_exe).transpose().map_err(Failure::Program)?;
        if self.dry_run {
            let (_, steps) = host.plan(&config, program.as_deref())?;
            print!("{}", plan::script(&steps));
            if !host.machine.may_change_network() {
                eprintln!("note: without root, other ports of the SSH server than 22 are only found in its configuration");
            }
            return Ok(());
        }
        let settings = host.install(&config, program.as_deref())?;
        // Show any remaining problems. The installation has succeeded even if this check fails.
        if let Ok(report) = RedirectReport::of(&host) {
            print!("{report}");
        }
        if dns_waits(&settings) {
            println!("\nDNS is not redirected yet: nobody listens on port {}.", settings.dns.port);
        }
        Ok(())
    }

    /// Whether the rules are those of a machine that systemd starts. The unit's own call does not persist, because the unit would restart itself.
    fn persists_by_default(&self, host: &RedirectInstaller) -> bool {
        let has_flags = self
            .overrides()
            .as_object()
            .is_some_and(|flags| flags.values().any(|flag| !flag.is_null()));
        let is_of_unit = self.config.as_ref() == Some(&host.files.settings()) && !has_flags && host.files.unit().exists();
        // Only root can tell the network of systemd, and a script may be printed without root.
        let is_for_machine = host.machine.has_network_of_init().unwrap_or(self.dry_run);
        host.machine.has_systemd() && is_for_machine && self.nameserver.is_empty() && !is_of_unit
    }

    /// Returns the given flags as configuration overrides.
    fn overrides(&self) -> Value {
        fn given<T: serde::Serialize>(values: &[T]) -> Value {
            if values.is_empty() { Value::Null } else { json!(values) }
        }
        json!({
            "kuma_dp_user": self.kuma_dp_user,
            "redirect_outbound_port": self.redirect_outbound_port,
            "redirect_inbound": self.redirect_inbound,
            "redirect_inbound_port": self.redirect_inbound_port,
            "inbound_ports": given(&self.inbound_ports),
            "capture_all": self.capture_all,
            "redirect_ssh": self.redirect_ssh,
            "virtual_ips": given(&self.virtual_ips),
            "exclude_inbound_ports": given(&self.exclude_inbound_ports),
            "exclude_outbound_ports": given(&self.exclude_outbound_ports),
            "exclude_inbound_ips": given(&self.exclude_inbound_ips),
            "exclude_outbound_ips": given(&self.exclude_outbound_ips),
            "exclude_outbound_ports_for_uids": given(&self.exclude_outbound_ports_for_uids),
            "exclude_interfaces": given(&self.exclude_interfaces),
            "redirect_dns": self.redirect_dns,
            "redirect_all_dns_traffic": self.redirect_all_dns_traffic,
            "redirect_dns_port": self.redirect_dns_port,
            "ip_family_mode": self.ip_family_mode,
        })
    }
}

fn dns_waits(settings: &RulesetSettings) -> bool {
    settings.dns.capture.is_some() && !settings.dns.at_once
}

impl RedirectUninstallArgs {
    fn run(&self) -> Result<(), Failure> {
        let host = host(&self.root);
        if self.dry_run {
            print!("{}", plan::script(&host.plan_end(self.now)));
            return Ok(());
        }
        match host.uninstall(self.now)? {
            UninstallResult::Removed => println!("Nothing is redirected on this machine any more."),
            UninstallResult::Draining(open) => println!(
                "New connections are not redirected any more. {open} old ones still run through the sidecar, so keep it running.\n\
                When they have ended, or the sidecar was stopped, `uninstall` removes the rest; `uninstall --now` does it at once and breaks them."
            ),
        }
        Ok(())
    }
}

impl RedirectShowArgs {
    fn run(&self) -> Result<(), Failure> {
        let report = RedirectReport::of(&host(&self.root))?;
        match self.output {
            ShowFormat::Text => print!("{report}"),
            // Cannot fail: the report has only text and numbers.
            ShowFormat::Json => println!("{}", serde_json::to_string_pretty(&report).unwrap_or_default()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::machine::MachineInspector;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        install: RedirectInstallArgs,
    }

    #[test]
    fn install_persists_by_default_only_for_the_network_that_systemd_starts() {
        let root = tempfile::tempdir().unwrap();
        let persists = |flags: &str| {
            let host = RedirectInstaller {
                machine: MachineInspector::at(root.path()),
                files: SystemdFiles::below(root.path()),
                ..RedirectInstaller::default()
            };
            let arguments = ["install"].into_iter().chain(flags.split_whitespace());
            Cli::parse_from(arguments).install.persists_by_default(&host)
        };
        let enter = |process: &str, network: &str| {
            let folder = root.path().join(format!("proc/{process}/ns"));
            let _absent = std::fs::remove_dir_all(&folder);
            std::fs::create_dir_all(&folder).unwrap();
            std::os::unix::fs::symlink(network, folder.join("net")).unwrap();
        };
        enter("1", "net:[1]");
        enter("self", "net:[1]");
        assert!(!persists("--inbound-ports 80"), "a container has no systemd");
        std::fs::create_dir_all(root.path().join("run/systemd/system")).unwrap();
        let files = SystemdFiles::below(root.path());
        let of_unit = format!("--config {}", files.settings().display());
        assert!(persists("--inbound-ports 80") && persists(&of_unit));
        std::fs::create_dir_all(files.unit().parent().unwrap()).unwrap();
        std::fs::write(files.unit(), "").unwrap();
        assert!(!persists(&of_unit) && persists(&format!("{of_unit} --capture-all")));
        enter("self", "net:[2]");
        assert!(!persists("--inbound-ports 80"), "the rules are for another network");
    }
}
