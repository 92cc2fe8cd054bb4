//! Tests of the redirection with a real kernel. They run as root in their own network namespaces, so they change nothing on the machine and no packet
//! leaves it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

mod agent;
mod lab;
mod landing;
mod life;
mod neighbours;
mod reload;
