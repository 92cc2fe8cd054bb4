//! The file through which two generations of Envoy find each other. Source: Envoy, `source/server/hot_restart_impl.{h,cc}`.
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// The folder in which shm_open(3) creates its files.
const FOLDER: &str = "/dev/shm";
/// Envoy multiplies a base id by this number, and the product must fit into 31 bits.
const SCALE: u32 = 10;
/// The start of each `--hot-restart-version` in which the file ends with eight bytes of flags.
const KNOWN_LAYOUT: &str = "11.";

fn path(base_id: u32) -> PathBuf {
    PathBuf::from(format!("{FOLDER}/envoy_shared_memory_{}", base_id.saturating_mul(SCALE)))
}

/// Returns an unused base id. It is random, because Envoy aborts if another user has created the file.
pub(super) fn reserve() -> io::Result<u32> {
    let base_id = rand::random_range(1..i32::MAX.cast_unsigned() / SCALE);
    File::create_new(path(base_id))?;
    Ok(base_id)
}

/// Removes the file, which Envoy leaves behind.
pub(super) fn remove(base_id: u32) {
    if let Err(error) = std::fs::remove_file(path(base_id)) {
        tracing::debug!(%error, "cannot remove Envoy's shared memory");
    }
}

/// Clears the flag that an Envoy sets while it starts. If that Envoy dies, the flag stays, and every later Envoy refuses to start.
pub(super) fn forget_failed_start(base_id: u32, envoy_protocol: &str) -> io::Result<()> {
    if !envoy_protocol.starts_with(KNOWN_LAYOUT) {
        return Err(io::Error::other(format!("the layout of version {envoy_protocol} is not known")));
    }
    let (file, flags) = (File::options().write(true).open(path(base_id))?, [0; 8]);
    file.write_all_at(&flags, file.metadata()?.len().saturating_sub(8))
}
