//! The working folder of a proxy that was given none. It is in the user's state directory, so that the stored configuration survives a restart.
//!
//! The folder's name follows from the proxy and its control planes. Without a usable folder, the proxy gets a temporary one, and stores nothing.

use std::path::{Path, PathBuf};

use tracing::warn;
use ursa_runtime::lock::DataFolderLock;

/// Maximum length of the folder's path. A socket's path has at most 107 bytes, and the names of Envoy's sockets need the rest.
const MAX_PATH: usize = 64;

/// Returns the user's state directory, from the variables `XDG_STATE_HOME` and `HOME`.
pub(crate) fn state_home(xdg: Option<&Path>, home: Option<&Path>) -> Option<PathBuf> {
    let in_home = || home.filter(|path| path.is_absolute()).map(|home| home.join(".local/state"));
    xdg.filter(|path| path.is_absolute()).map(Path::to_owned).or_else(in_home)
}

/// Creates the folder of the proxy that `names` identify. Returns `None` if its path is too long, or it cannot be written or is in use.
pub(crate) fn create(state_home: &Path, names: &[&str]) -> Option<PathBuf> {
    // Two proxies with the same checksum do not get each other's configuration, because the stored file names its proxy.
    let folder = state_home.join(format!("ursa/{:08x}", crc32c::crc32c(names.join("\n").as_bytes())));
    let usable = match folder.as_os_str().len() > MAX_PATH {
        true => Err("its path is too long for sockets".to_owned()),
        false => DataFolderLock::acquire(&folder).map(drop).map_err(|error| error.to_string()),
    };
    match usable {
        Ok(()) => Some(folder),
        Err(why) => {
            warn!(folder = %folder.display(), why, "the configuration is not stored: name another folder with --work-dir");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn default_folder_is_private_and_the_same_for_each_start_of_one_proxy() {
        let home = tempfile::tempdir_in("/tmp").unwrap();
        let of = |name: &str| create(home.path(), &["default", name, "zone:5678"]);
        let folder = of("web-1").unwrap();
        assert_eq!(folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(of("web-1"), Some(folder.clone()));
        assert_ne!(of("web-2").unwrap(), folder);
        let _running = DataFolderLock::acquire(&folder).unwrap();
        assert_eq!(of("web-1"), None, "another process has it");
        assert_eq!(create(&home.path().join("x".repeat(MAX_PATH)), &[]), None);
    }

    #[test]
    fn state_home_is_an_absolute_path() {
        let of = |xdg: &str, home: &str| state_home(Some(Path::new(xdg)), Some(Path::new(home)));
        assert_eq!(of("/state", "/home/a"), Some("/state".into()));
        assert_eq!(of("state", "/home/a"), Some("/home/a/.local/state".into()));
        assert_eq!(of("", ""), None);
    }
}
