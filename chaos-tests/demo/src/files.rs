//! Finds the demo's resource files and its Envoy, from any folder.
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// The name and the content of each resource file in `deploy/demo`.
const BUILT_IN: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/resources.rs"));

/// Returns `deploy/demo` if the current folder has it. Otherwise writes the built-in files into a folder below `out`, and returns that.
///
/// # Errors
/// If the files cannot be written.
pub fn resources(out: &Path) -> anyhow::Result<PathBuf> {
    let own = Path::new("deploy/demo");
    if own.join("mesh-identity.yaml").is_file() {
        return Ok(own.to_owned());
    }
    let folder = out.join("resources");
    for (name, text) in BUILT_IN {
        let path = folder.join(name);
        let written = std::fs::create_dir_all(path.parent().unwrap_or(&folder)).and_then(|()| std::fs::write(&path, text));
        written.with_context(|| format!("cannot write {}: name another folder with --out", path.display()))?;
    }
    Ok(folder)
}

/// Finds Envoy beside the programs in `bin`, in the clone in which they were built, or on the PATH.
///
/// # Errors
/// If there is none.
pub fn envoy(bin: &Path) -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let near = ["envoy", "../../.env-tools/envoy/bin-envoy"].map(|name| bin.join(name));
    let mut all = near
        .into_iter()
        .chain(std::env::split_paths(&path).map(|folder| folder.join("envoy")));
    all.find(|file| file.is_file())
        .context("there is no Envoy: run `make envoy`, or name one with --envoy")
}
