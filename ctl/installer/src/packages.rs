//! Installs, replaces and removes the package `ursa`, which is a .deb or .rpm file from a bundle.
//!
//! Only one program can use dpkg at a time, and a new machine installs updates for minutes. So the installer takes dpkg's lock
//! before it stops anything, and holds the lock until it exits. Source: dpkg, `doc/frontend-api.txt`. rpm waits for its own lock.
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

use crate::files::STATE;
use crate::stop::{InstallError, MachineStateAfterError, Result};
use crate::system;

/// The package format of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Packages {
    Deb,
    Rpm,
}

/// Folder with a copy of the installed package, which a rollback needs. Neither dpkg nor rpm keeps one.
pub(crate) const INSTALLED_PACKAGE: &str = "/var/lib/ursa/package";

/// The lock that a caller of dpkg must hold.
const FRONTEND: &str = "/var/lib/dpkg/lock-frontend";
/// Environment variable that tells dpkg that its caller holds the frontend lock.
const LOCKED: &str = "DPKG_FRONTEND_LOCKED=true";
/// Path of the lock on apt's download cache. apt holds it while it downloads packages. If the lock is taken, another apt command fails
/// instead of waiting.
const ARCHIVES: &str = "/var/cache/apt/archives/lock";
/// Maximum wait for a lock. Updates of a new machine take minutes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Keeps other programs from changing packages until it is dropped.
#[must_use]
pub(crate) struct Lock {
    _file: Option<fs::File>,
}

/// Locks a file. Returns `None` while another program holds the lock.
fn take(path: &str) -> Result<Option<fs::File>> {
    let locked = || -> io::Result<Option<fs::File>> {
        // Minimal images may lack the folder, because apt recreates it.
        Path::new(path).parent().map_or(Ok(()), fs::create_dir_all)?;
        let file = fs::File::options().create(true).truncate(false).write(true).open(path)?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(file)),
            // Depending on the system, either error code means that another program holds the lock. See fcntl(2).
            Err(Errno::AGAIN | Errno::ACCESS) => Ok(None),
            Err(error) => Err(error.into()),
        }
    };
    locked().map_err(|error| InstallError::because(format_args!("cannot lock {path}"), &error))
}

/// Waits until the lock on `path` is free, and takes it.
fn await_lock(path: &str) -> Result<fs::File> {
    if let Some(lock) = take(path)? {
        return Ok(lock);
    }
    eprintln!("Waiting until another program has installed its packages: `fuser -v {path}` shows it");
    system::wait_for(LOCK_TIMEOUT, || take(path).transpose()).unwrap_or_else(|| {
        Err(InstallError::refused(format!(
            "another program has been installing packages for {} minutes: `fuser -v {path}` shows it",
            LOCK_TIMEOUT.as_secs() / 60
        )))
    })
}

impl Packages {
    /// Waits until no other program is installing packages, and takes the package manager's lock.
    pub(crate) fn lock(self) -> Result<Lock> {
        match self {
            Self::Deb => await_lock(FRONTEND).map(|file| Lock { _file: Some(file) }),
            Self::Rpm => Ok(Lock { _file: None }),
        }
    }

    /// Detects the distribution's package format. Returns `None` if the machine has neither apt-get nor dnf.
    fn usual() -> Option<Self> {
        let has = |program: &str| Path::new("/usr/bin").join(program).exists();
        if has("apt-get") {
            return Some(Self::Deb);
        }
        has("dnf").then_some(Self::Rpm)
    }

    /// Returns the format in which `ursa` is fully or partly installed. rpm is not run on Debian, because it would create a database there.
    pub(crate) fn of_machine() -> Option<Self> {
        Self::usual().filter(|kind| match kind {
            Self::Deb => {
                let status = system::run("dpkg-query", &["-W", "-f", "${db:Status-Status}", "ursa"]);
                status.is_ok_and(|status| !matches!(status.as_str(), "" | "not-installed" | "config-files"))
            }
            Self::Rpm => system::succeeds("rpm", &["-q", "ursa"]),
        })
    }

    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::Deb => "deb",
            Self::Rpm => "rpm",
        }
    }

    pub(crate) fn version_of(self, package: &Path) -> Result<String> {
        let path = package.to_string_lossy();
        let version = match self {
            Self::Deb => system::run("dpkg-deb", &["--field", &path, "Version"])?,
            Self::Rpm => system::run("rpm", &["-qp", "--qf", "%{VERSION}-%{RELEASE}", &path])?,
        };
        Ok(version.trim().to_owned())
    }

    pub(crate) fn installed_version(self) -> Result<String> {
        let version = match self {
            Self::Deb => system::run("dpkg-query", &["-W", "-f", "${Version}", "ursa"])?,
            Self::Rpm => system::run("rpm", &["-q", "--qf", "%{VERSION}-%{RELEASE}", "ursa"])?,
        };
        Ok(version.trim().to_owned())
    }

    /// Replaces the installed version by a newer or an older one.
    pub(crate) fn replace(self, package: &Path, _: &Lock) -> Result<()> {
        let path = package.to_string_lossy();
        match self {
            Self::Deb => system::run("env", &[LOCKED, "dpkg", "--force-downgrade", "--install", &path]),
            Self::Rpm => system::run("rpm", &["-U", "--oldpackage", &path]),
        }
        .map(drop)
    }

    /// Installs the package with its dependencies, and keeps a copy for rollbacks.
    fn install(self, package: &Path) -> Result<()> {
        let path = package.to_string_lossy();
        match self {
            Self::Deb => loop {
                // Wait until both locks are free, but do not keep them, because apt takes them itself. If another program takes them before
                // apt does, the loop tries again.
                drop((await_lock(FRONTEND)?, await_lock(ARCHIVES)?));
                let wait = format!("DPkg::Lock::Timeout={}", LOCK_TIMEOUT.as_secs());
                let installed = system::run("apt-get", &["-o", &wait, "install", "-qy", "--no-install-recommends", &path]);
                if installed.is_ok() || take(ARCHIVES)?.is_some() {
                    break installed;
                }
            },
            Self::Rpm => system::run("dnf", &["install", "-qy", &path]),
        }?;
        keep(package)
    }

    pub(crate) fn remove(self, _: &Lock) -> Result<()> {
        match self {
            Self::Deb => system::run("env", &[LOCKED, "dpkg", "--purge", "ursa"]),
            Self::Rpm => system::run("rpm", &["-e", "ursa"]),
        }
        .map(drop)
    }

    /// Returns the package file in a folder, or `None` unless there is exactly one.
    pub(crate) fn find(self, folder: &Path) -> Option<PathBuf> {
        let files = fs::read_dir(folder).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
        let mut packages = files.filter(|path| path.extension().is_some_and(|extension| extension == self.extension()));
        packages.next().filter(|_| packages.next().is_none())
    }
}

/// Refuses a package whose name shows that it is for another processor. `machine` is the output of `uname -m`.
pub(crate) fn check_architecture(package: &Path, machine: &str) -> Result<()> {
    let name = package.file_stem().unwrap_or_default().to_string_lossy();
    let known = [("amd64", "x86_64"), ("arm64", "aarch64")];
    match known.into_iter().find(|(deb, rpm)| name.ends_with(deb) || name.ends_with(rpm)) {
        Some((deb, rpm)) if rpm != machine => Err(InstallError::refused(format!(
            "this bundle is for {deb}, and this machine is {machine}: take the bundle for this machine"
        ))),
        _ => Ok(()),
    }
}

/// Saves a copy of the installed package.
pub(crate) fn keep(package: &Path) -> Result<()> {
    fresh(INSTALLED_PACKAGE)?;
    copy(package, Path::new(INSTALLED_PACKAGE))
}

/// Runs `work`, and first installs the package `ursa` from the bundle if it is missing. A package that was installed here is removed again
/// if `work` fails with a usage error or a failed precondition check.
pub(crate) fn with_package(bundle: Option<&Path>, work: impl FnOnce() -> Result<()>) -> Result<()> {
    if Packages::of_machine().is_some() {
        return work();
    }
    let needed = || InstallError::refused("the package `ursa` is not installed: install.sh of a bundle installs it");
    let kind = Packages::usual()
        .ok_or_else(|| InstallError::refused("neither apt-get nor dnf is here: Ursa needs Debian, Ubuntu, RHEL, or one like them"))?;
    let package = bundle.and_then(|bundle| kind.find(bundle)).ok_or_else(needed)?;
    // apt would treat a name without a slash as a package from its repositories.
    let package =
        fs::canonicalize(&package).map_err(|error| InstallError::because(format_args!("cannot read {}", package.display()), &error))?;
    eprintln!("Installing the package");
    kind.install(&package).map_err(InstallError::before_any_change)?;
    let done = work();
    if done
        .as_ref()
        .is_err_and(|why| matches!(why.left, MachineStateAfterError::Refused | MachineStateAfterError::WrongUse))
    {
        kind.remove(&kind.lock()?)?;
        remove(STATE)?;
    }
    done
}

/// Removes a folder and its content, if the folder exists.
pub(crate) fn remove(folder: &str) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(InstallError::because(format_args!("cannot remove {folder}"), &error))
        }
        _ => Ok(()),
    }
}

/// Creates an empty folder that only root can read, replacing an existing one.
pub(crate) fn fresh(folder: &str) -> Result<()> {
    remove(folder)?;
    let made = ursa_runtime::fs::create_dir(Path::new(STATE), 0o755).and_then(|()| ursa_runtime::fs::create_dir(Path::new(folder), 0o700));
    made.map_err(|error| InstallError::because(format_args!("cannot make {folder}"), &error))
}

/// Copies with owners and modes, using reflinks where the file system supports them.
pub(crate) fn copy(from: &Path, into: &Path) -> Result<()> {
    system::run("cp", &["-a", "--reflink=auto", &from.to_string_lossy(), &into.to_string_lossy()]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_lock_tolerates_a_missing_folder_and_reports_other_errors() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
        assert!(
            take(&path("archives/lock")).unwrap().is_some(),
            "apt makes the folder when it needs it"
        );
        fs::write(path("file"), "").unwrap();
        assert!(await_lock(&path("file/lock")).is_err(), "nothing to wait for");
    }

    #[test]
    fn package_for_another_processor_is_refused() {
        let fits = |name: &str| ["x86_64", "aarch64"].map(|machine| check_architecture(Path::new(name), machine).is_ok());
        assert_eq!(fits("ursa_0.1.0_amd64.deb"), [true, false]);
        assert_eq!(fits("ursa-0.1.0-1.aarch64.rpm"), [false, true]);
        assert_eq!(fits("renamed.deb"), [true, true]);
    }

    #[test]
    fn folder_with_two_candidate_packages_yields_none() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["ursa_1_amd64.deb", "ursa-1.rpm"] {
            fs::write(folder.path().join(name), "").unwrap();
        }
        assert!(
            Packages::Deb
                .find(folder.path())
                .is_some_and(|path| path.ends_with("ursa_1_amd64.deb"))
        );
        fs::write(folder.path().join("ursa_2_amd64.deb"), "").unwrap();
        assert_eq!(Packages::Deb.find(folder.path()), None);
    }
}
