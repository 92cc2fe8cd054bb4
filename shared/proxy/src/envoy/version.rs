//! Finds the Envoy binary that is to be run, and asks it for its version. Source: Envoy prints `envoy  version:
//! <revision>/<version>/<status>/<build type>/<ssl>`; Kuma insists on the five parts.
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use ursa_runtime::lease::within;

use crate::ENVOY_LINE;
use crate::control_plane::EnvoyBuild;

/// Timeout of `--version`. It takes milliseconds, unless 100 MB must first be read from a cold disk.
const DEADLINE: Duration = Duration::from_secs(30);
/// The binary's name.
const NAME: &str = "envoy";

/// Why the Envoy cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VersionError {
    /// The file is missing, or not executable.
    #[error("cannot run Envoy at {} (give its path with --envoy; deploy/envoy/install.sh installs one)", path.display())]
    Run { path: PathBuf, source: std::io::Error },
    /// The binary did not print its version in time.
    #[error("{} --version did not end within {DEADLINE:?}", path.display())]
    Timeout { path: PathBuf },
    /// The output is not that of an Envoy.
    #[error("{} --version does not say revision/version/status/type/ssl but {printed:?}", path.display())]
    Format { path: PathBuf, printed: String },
}

/// Returns the path of the Envoy binary. The order of preference is: `configured`, `from_environment` (`$ENVOY_BIN`), an `envoy` next to
/// this program, an `envoy` on PATH.
pub fn find(configured: Option<&Path>, from_environment: Option<&Path>) -> PathBuf {
    if let Some(path) = configured.or(from_environment).filter(|path| !path.as_os_str().is_empty()) {
        return path.to_owned();
    }
    let beside = std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.join(NAME)));
    beside.filter(|path| path.is_file()).unwrap_or_else(|| PathBuf::from(NAME))
}

/// Asks the binary for its version.
///
/// # Errors
/// The binary cannot be run, or is not Envoy.
pub async fn version(path: &Path) -> Result<EnvoyBuild, VersionError> {
    let printed = ask(path, "--version").await?;
    parse(&printed).ok_or_else(|| VersionError::Format {
        path: path.to_owned(),
        printed: printed.trim().chars().take(200).collect(),
    })
}

/// Asks the binary for the version of its hot restart protocol. Only Envoys with the same answer can hand over.
///
/// # Errors
/// The binary cannot be run.
pub async fn hot_restart_version(path: &Path) -> Result<String, VersionError> {
    Ok(ask(path, "--hot-restart-version").await?.trim().chars().take(64).collect())
}

/// Runs the binary with one flag, and returns what it prints.
async fn ask(path: &Path, flag: &str) -> Result<String, VersionError> {
    let output = Command::new(path).arg(flag).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = within(DEADLINE, output)
        .await
        .map_err(|_| VersionError::Timeout { path: path.to_owned() })?
        .map_err(|source| VersionError::Run {
            path: path.to_owned(),
            source,
        })?;
    // Envoy prints its `--hot-restart-version` to the standard error.
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Whether this Envoy version starts one worker per usable CPU even without `--cpuset-threads`. Envoy 1.40 and later do, and log a warning
/// if that flag is given.
pub fn counts_its_cpus(version: &EnvoyBuild) -> bool {
    let mut numbers = version.version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(1), Some(40))
}

fn parse(printed: &str) -> Option<EnvoyBuild> {
    let build = printed.lines().find_map(|line| line.split_once("version:"))?.1.trim();
    let [_, version, _, _, _] = build.split('/').collect::<Vec<_>>()[..] else {
        return None;
    };
    let line = version.splitn(3, '.').take(2).collect::<Vec<_>>().join(".");
    Some(EnvoyBuild {
        version: version.to_owned(),
        build: build.to_owned(),
        kuma_dp_compatible: line == ENVOY_LINE,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envoy_version_is_parsed_from_its_build_string() {
        let printed = "\n/x/envoy  version: 9e5580933739775e8bce696a57a2e1bc99368f23/1.40.0/Clean/RELEASE/BoringSSL\n\n";
        let version = parse(printed).unwrap();
        assert_eq!((version.version.as_str(), version.kuma_dp_compatible), ("1.40.0", true));
        assert_eq!(
            version.build,
            "9e5580933739775e8bce696a57a2e1bc99368f23/1.40.0/Clean/RELEASE/BoringSSL"
        );
        let older = parse("envoy version: a/1.4.0/c/d/e").unwrap();
        assert!(!older.kuma_dp_compatible && !counts_its_cpus(&older) && counts_its_cpus(&version));
        assert!(counts_its_cpus(&parse("envoy version: a/2.0.1-dev/c/d/e").unwrap()));
        assert_eq!(parse("envoy version: 1.40.0"), None);
        assert_eq!(parse("GNU bash, version 5"), None);
    }

    #[test]
    fn configured_envoy_path_overrides_the_environment() {
        let (configured, environment) = (Path::new("/a"), Path::new("/b"));
        assert_eq!(find(Some(configured), Some(environment)), configured);
        assert_eq!(find(None, Some(environment)), environment);
        assert_eq!(find(None, Some(Path::new(""))).file_name(), Some(NAME.as_ref()));
    }

    #[tokio::test]
    async fn missing_or_non_envoy_binary_is_an_error() {
        let missing = version(Path::new("/nonexistent/envoy")).await.unwrap_err();
        assert!(missing.to_string().contains("/nonexistent/envoy"), "{missing}");
        let other = version(Path::new("/bin/echo")).await.unwrap_err();
        assert!(matches!(other, VersionError::Format { .. }), "{other}");
    }
}
