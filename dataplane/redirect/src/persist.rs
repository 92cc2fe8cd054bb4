//! Makes the redirection persistent: a systemd unit runs `install` with a settings file at boot, and again when the rules are removed.
//!
//! The unit starts before the network, so that no connection bypasses the sidecar.
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::config::Config;
use crate::plan::InstallStep;
use crate::tools::ToolInvocation;

const UNIT: &str = "ursa-redirect.service";
const UNITS: &str = "etc/systemd/system";
/// The folder in which `systemctl enable` would link the unit, because of its `WantedBy=`.
const WANTS: &str = "sysinit.target.wants";
const SETTINGS: &str = "etc/ursa/redirect.yaml";

/// The systemd unit file and the settings file. Their paths are below `/`, or below another root folder such as a machine image.
#[derive(Clone, Debug)]
pub struct SystemdFiles {
    root: PathBuf,
}

impl SystemdFiles {
    /// Locates the systemd unit file and the settings file below the folder `root`.
    pub fn below(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Path of the systemd unit file.
    pub fn unit(&self) -> PathBuf {
        self.root.join(UNITS).join(UNIT)
    }

    /// Path of the settings file.
    pub fn settings(&self) -> PathBuf {
        self.root.join(SETTINGS)
    }

    fn wanted(&self) -> PathBuf {
        self.root.join(UNITS).join(WANTS).join(UNIT)
    }

    /// Whether the files exist, so that the redirection returns after a reboot.
    pub fn exist(&self) -> bool {
        self.unit().exists() && self.wanted().symlink_metadata().is_ok()
    }

    /// Returns the steps that write the settings and the unit, and enable it. `program` is the binary that the unit starts.
    pub fn write(&self, program: &Path, config: &Config) -> Vec<InstallStep> {
        vec![
            InstallStep::Write {
                path: self.settings(),
                text: settings(config),
            },
            InstallStep::Write {
                path: self.unit(),
                text: unit(program),
            },
            InstallStep::Link {
                path: self.wanted(),
                target: format!("../{UNIT}"),
            },
        ]
    }

    /// Returns the steps that remove the unit and the settings.
    pub fn remove(&self) -> Vec<InstallStep> {
        [self.wanted(), self.unit(), self.settings()].map(InstallStep::Remove).into()
    }

    /// Returns the steps that start or restart the unit, if systemd runs.
    pub fn start(&self, has_systemd: bool) -> Vec<InstallStep> {
        self.systemctl_steps(has_systemd, &[&["daemon-reload"], &["restart", UNIT]])
    }

    /// Returns the steps that stop the unit, which would otherwise reinstall the rules.
    pub fn stop(&self, has_systemd: bool) -> Vec<InstallStep> {
        match self.unit().exists() {
            true => self.systemctl_steps(has_systemd, &[&["stop", UNIT]]),
            false => Vec::new(),
        }
    }

    /// Returns the steps that make systemd reload its units.
    pub fn reload(&self, has_systemd: bool) -> Vec<InstallStep> {
        self.systemctl_steps(has_systemd, &[&["daemon-reload"]])
    }

    fn systemctl_steps(&self, has_systemd: bool, commands: &[&[&str]]) -> Vec<InstallStep> {
        let is_this_machine = self.root == Path::new("/") && has_systemd;
        let commands = commands.iter().filter(|_| is_this_machine);
        commands
            .map(|command| InstallStep::Try(ToolInvocation::new("systemctl", command)))
            .collect()
    }
}

/// Returns the non-default settings as YAML. Values are written as JSON, which is valid YAML.
fn settings(config: &Config) -> String {
    let values = |config: &Config| match serde_json::to_value(config) {
        Ok(Value::Object(values)) => values,
        _ => serde_json::Map::new(),
    };
    let defaults = values(&Config::default());
    let mut text = "# Settings of `dataplane transparent-proxy install`, which ursa-redirect.service runs at boot.\n".to_owned();
    for (key, value) in values(config) {
        if defaults.get(&key) != Some(&value) {
            text += &format!("{key}: {value}\n");
        }
    }
    text
}

/// Returns the text of the systemd unit. The unit runs after `nftables.service`, because that service flushes all rules on Debian. The
/// unit's `keep` command restores rules that are removed later.
fn unit(program: &Path) -> String {
    // Escape percent signs, because they begin a specifier in a systemd unit.
    let program = program.display().to_string().replace('%', "%%");
    let install = format!("\"{program}\" transparent-proxy install --config /{SETTINGS}");
    format!(
        "[Unit]\n\
        Description=Redirect traffic to the sidecar of Ursa\n\
        DefaultDependencies=no\n\
        Wants=network-pre.target\n\
        Before=network-pre.target shutdown.target\n\
        Conflicts=shutdown.target\n\
        After=local-fs.target nftables.service\n\
        StartLimitIntervalSec=0\n\
        \n\
        [Service]\n\
        Type=exec\n\
        ExecStartPre={install}\n\
        ExecStart=\"{program}\" transparent-proxy keep --config /{SETTINGS}\n\
        ExecReload={install}\n\
        Restart=always\n\
        RestartSec=1s\n\
        \n\
        [Install]\n\
        WantedBy=sysinit.target\n"
    )
}
