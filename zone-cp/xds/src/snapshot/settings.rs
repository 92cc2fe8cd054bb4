//! Settings for the Ursa process that runs next to an Envoy: the MeshMetric settings, and the tunnel settings.

use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// The metrics settings or the tunnel settings for the Ursa process that runs next to an Envoy, with their version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SidecarSettings {
    /// Hash of the content. Empty if there are no settings.
    pub version: Arc<str>,
    content: Value,
}

impl SidecarSettings {
    pub fn new(content: Value) -> Self {
        let hash = Sha256::digest(content.to_string());
        Self {
            version: hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect::<String>().into(),
            content,
        }
    }

    /// Returns one JSON object with the fields of the settings and an additional field `version`.
    pub fn flat_json(&self) -> Value {
        let mut fields = self.content.as_object().cloned().unwrap_or_default();
        fields.insert("version".into(), json!(self.version));
        fields.into()
    }

    /// Returns MeshMetric settings in Kuma's form, with the version. Source: Kuma, `pkg/plugins/policies/meshmetric/dpapi/api.go`.
    pub fn json(&self) -> Value {
        let metrics = match &self.content {
            // Without a MeshMetric, send an empty object.
            Value::Null => json!({}),
            content => content.clone(),
        };
        json!({"version": self.version, "observability": {"metrics": metrics}})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_settings_serialize_with_empty_values() {
        let told = json!({"version": "", "observability": {"metrics": {}}});
        assert_eq!(SidecarSettings::default().json(), told);
    }
}
