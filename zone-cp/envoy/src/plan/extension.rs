//! Configuration that a policy adds for an Envoy filter. The plan stores it as serialised settings, which are used for hashing and display,
//! and a function that encodes those settings for Envoy.

use std::{fmt, sync::Arc};

use envoy_types::pb::google::protobuf::Any;
use serde::{Serialize, Serializer};
use serde_json::Value;

/// The configuration of one Envoy filter, with the function that encodes it.
#[derive(Clone)]
pub struct FilterExtension {
    /// Name of the filter in Envoy, such as `envoy.filters.http.local_ratelimit`.
    pub name: &'static str,
    conf: Value,
    message: Arc<dyn Fn() -> Any + Send + Sync>,
}

impl FilterExtension {
    pub fn new<T: Serialize + Send + Sync + 'static>(name: &'static str, conf: T, encode: fn(&T) -> Any) -> Self {
        Self {
            name,
            // Plan types hold only values that JSON can express; see `encode::digest`.
            conf: serde_json::to_value(&conf).unwrap_or_default(),
            message: Arc::new(move || encode(&conf)),
        }
    }

    /// Whether the configuration contains this text.
    pub fn mentions(&self, text: &str) -> bool {
        self.conf.to_string().contains(text)
    }

    /// Encodes the configuration as Envoy's message.
    pub fn message(&self) -> Any {
        (self.message)()
    }
}

impl PartialEq for FilterExtension {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.conf == other.conf
    }
}

impl fmt::Debug for FilterExtension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.conf)
    }
}

impl Serialize for FilterExtension {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        (self.name, &self.conf).serialize(s)
    }
}
