//! Finds the real Envoy for a test.
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Path of the symbolic link to the pinned Envoy binary, which `make envoy` creates.
const PINNED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.env-tools/envoy/bin-envoy");

/// Returns the path of Envoy: `ENVOY_BIN`, or else the pinned Envoy in `.env-tools`.
///
/// If neither exists, this function reports the test as [skipped](crate::skip) and returns `None`.
///
/// # Panics
/// If `ENVOY_BIN` names no file, or if there is no Envoy and the test may not be skipped.
#[track_caller]
pub fn find() -> Option<PathBuf> {
    let envoy = choose(std::env::var_os("ENVOY_BIN"), Path::new(PINNED));
    if envoy.is_none() {
        crate::skip("it needs Envoy; run `make envoy`, or set ENVOY_BIN");
    }
    envoy
}

fn choose(configured: Option<OsString>, pinned: &Path) -> Option<PathBuf> {
    let Some(path) = configured.filter(|path| !path.is_empty()).map(PathBuf::from) else {
        return pinned.canonicalize().ok();
    };
    assert!(path.is_file(), "ENVOY_BIN is {}, which is not a file", path.display());
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_variable_overrides_the_pinned_envoy() {
        let file = std::env::current_exe().unwrap();
        let other = PathBuf::from("/bin/sh");
        assert_eq!(choose(Some(other.clone().into()), &file), Some(other));
        assert_eq!(choose(None, &file), Some(file.clone()));
        assert_eq!(choose(Some("".into()), &file), Some(file));
        assert_eq!(choose(None, Path::new("/no/such/envoy")), None);
    }

    #[test]
    #[should_panic(expected = "ENVOY_BIN is /no/such/envoy, which is not a file")]
    fn envoy_variable_with_a_missing_path_fails_the_test() {
        choose(Some("/no/such/envoy".into()), Path::new("/bin/sh"));
    }
}
