//! The resource model: kinds and their schemas, keys, labels, names, hashes and wire formats. Source: Kuma's resource model, 3.0 line.
//!
//! The crate does no I/O. Only [`resource::Timestamp::now`] reads the clock, and only code that proposes a write calls it.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod application;
pub mod capabilities;
pub mod drain;
pub mod duration;
pub mod envoy;
pub mod hash;
pub mod header_format;
pub mod hostname;
pub mod instances;
pub mod json;
pub mod json_patches;
pub mod kind;
pub mod kri;
pub mod kuma_tags;
pub mod labels;
pub mod log_format;
pub mod name;
pub mod older_messages;
pub mod on_demand;
pub mod ownership;
pub mod port_protocol;
pub mod proxy_faults;
pub mod re2;
pub mod read;
pub mod relay;
pub mod release;
pub mod request_rules;
pub mod resource;
pub mod role;
pub mod schema;
pub mod scrapes;
pub mod service_labels;
pub mod share;
pub mod sni;
pub mod template;
pub mod url;
pub mod validate;
pub mod wire;

pub use json::CompactJson;
pub use kind::{Kind, KindScope, ResourceSpec};
pub use kri::Kri;
pub use labels::{Labels, ResourceOrigin};
pub use name::ZoneName;
pub use resource::{Resource, ResourceKey, Timestamp};
pub use validate::FieldViolations;
