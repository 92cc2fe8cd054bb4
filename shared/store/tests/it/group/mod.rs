//! Tests of a group of several stores.
mod faults;
mod full;
mod levels;
mod membership;
pub(super) mod misuse;
mod rounds;
mod shortened;
mod transfer;
mod usual;
mod watchers;
