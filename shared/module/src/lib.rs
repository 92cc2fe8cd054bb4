//! The logic of the dynamic module that each proxy loads into its Envoy. It mends what no setting of Envoy can:
//!
//! | fault of Envoy | mend |
//! |---|---|
//! | a reset ends an HTTP/1 response as if it were complete | [`socket`] notes the reset, and [`call`] resets the stream |
//! | a broken response ends with an orderly close | [`call`] has its [`connection`] reset |
//! | an early success cuts the upload | [`socket`] holds the response's end back. Where it cannot, [`call`] fails the call |
//! | a failed write hides the response that came before it | [`socket`] reads on |
//! | the end of TCP data is lost in a full socket | [`lost_end`] repeats it |
//! | a denial closes the connections of all callers | [`ports`] wakes each [`connection`], which ends only its own |
//!
//! Envoy calls all hooks of a connection on one worker thread, so the parts meet in thread-local tables. `shared/module/abi` implements the
//! traits of this crate, and has all `unsafe` code. `zone-cp/envoy/src/encode/module.rs` puts the module into configurations.
#![forbid(unsafe_code)]

use std::{
    io,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

pub mod call;
pub mod callers;
mod clock;
pub mod connection;
pub mod event;
pub mod framing;
pub mod lost_end;
pub mod ports;
pub mod socket;

/// The name by which Envoy finds the file `libursa.so`.
pub const NAME: &str = "ursa";
/// The end of the name of each filter and transport socket that needs the module.
pub const EXTENSION: &str = "ursa.module";
/// The variable of Envoy's environment with the milliseconds for which a denied caller keeps its open calls.
pub const GRACE_VARIABLE: &str = "URSA_MODULE_GRACE_MS";
/// The variable with the path of a file that the module fills when a caller may have lost a permission.
pub const LOSS_VARIABLE: &str = "URSA_MODULE_LOSS_FILE";

/// Prepares the module when Envoy loads it.
///
/// # Errors
/// The system refuses another thread.
pub fn start(descriptors: &'static dyn lost_end::Descriptors) -> io::Result<()> {
    let grace = std::env::var_os(GRACE_VARIABLE).and_then(|text| text.to_str()?.parse().ok());
    ports::GRACE.get_or_init(|| Duration::from_millis(grace.unwrap_or(0)));
    if let Some(file) = std::env::var_os(LOSS_VARIABLE) {
        ports::LOSS_FILE.get_or_init(|| file);
    }
    lost_end::DESCRIPTORS.get_or_init(|| descriptors);
    clock::start()
}

/// Locks a mutex, also after a panic. A panic ends one call, and the others need the table.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod testing;
