//! Shows a proxy's configuration as JSON, and how shadow policies would change it. Pure.
//!
//! ```text
//! {"xds": {"type.googleapis.com/envoy.config.cluster.v3.Cluster": {"NAME": {..}}, ..}, "diff": [{"op": "replace", "path": "/..", "value": ..}]}
//! ```
//! Source: Kuma, `pkg/core/xds/inspect/config.go` and `GetDataplaneXDSConfigResponse` in `api/openapi/specs/api.yaml`.

use bytes::Bytes;
use serde_json::{Map, Value, json};
use ursa_model::envoy;
use ursa_policy::ShadowPolicyMode;
use ursa_questions::question::{DiagnosticQuery, DiagnosticQueryError, MAX_REPLY_BYTES};
use ursa_zone_world::{proxy::ProxyId, world::ZoneSnapshot};
use ursa_zone_xds::{
    ProxyConfigGenerator,
    snapshot::{ProxySnapshot, XdsResource, XdsType},
};

const REDACTED: &str = "[redacted]";

/// The answer to [`DiagnosticQuery::Config`].
pub(super) fn answer(
    generator: &dyn ProxyConfigGenerator,
    world: &ZoneSnapshot,
    proxy: &ProxyId,
    question: &DiagnosticQuery,
) -> Result<Bytes, DiagnosticQueryError> {
    let DiagnosticQuery::Config { shadow, diff } = *question else {
        return Err(DiagnosticQueryError::unanswered("this request must be answered by Envoy"));
    };
    let wanted = if shadow {
        ShadowPolicyMode::Included
    } else {
        ShadowPolicyMode::Ignored
    };
    let xds = config(generator, world, proxy, wanted)?;
    let mut answer = Map::new();
    if diff {
        let now = config(generator, world, proxy, ShadowPolicyMode::Ignored)?;
        answer.insert("diff".into(), json!(json_patch::diff(&now, &xds)));
    }
    answer.insert("xds".into(), xds);
    let bytes = serde_json::to_vec(&answer).map_err(DiagnosticQueryError::unanswered)?;
    match bytes.len() <= MAX_REPLY_BYTES {
        true => Ok(bytes.into()),
        false => Err(DiagnosticQueryError::unanswered(format_args!(
            "the configuration has {} bytes, more than {MAX_REPLY_BYTES}",
            bytes.len()
        ))),
    }
}

fn config(
    generator: &dyn ProxyConfigGenerator,
    world: &ZoneSnapshot,
    proxy: &ProxyId,
    shadow: ShadowPolicyMode,
) -> Result<Value, DiagnosticQueryError> {
    let snapshot = generator.preview(world, proxy, shadow);
    let snapshot =
        snapshot.ok_or_else(|| DiagnosticQueryError::unanswered(format_args!("the control plane does not know proxy {proxy} yet")))?;
    shown(&snapshot).map_err(|why| DiagnosticQueryError::unanswered(format_args!("the configuration cannot be shown: {why}")))
}

fn shown(snapshot: &ProxySnapshot) -> Result<Value, String> {
    let mut types = Map::new();
    for kind in XdsType::ALL {
        let mut resources = Map::new();
        for (key, resource) in snapshot.of(kind).iter() {
            resources.insert(key.to_string(), redact_keys(kind, resource)?);
        }
        if !resources.is_empty() {
            types.insert(kind.type_url().to_owned(), Value::Object(resources));
        }
    }
    Ok(Value::Object(types))
}

/// Converts a resource to JSON with its keys and credentials redacted.
///
/// # Errors
/// Fails if the resource is not a valid Envoy message.
pub fn redact_keys(kind: XdsType, resource: &XdsResource) -> Result<Value, String> {
    let message = kind.type_url().rsplit_once('/').map_or("", |(_, name)| name);
    let mut json = envoy::to_display_json(envoy::decode(message, &resource.bytes)?)?;
    match kind {
        XdsType::Secret => hide_key(&mut json),
        XdsType::Route => hide_credentials(&mut json),
        _ => {}
    }
    Ok(json)
}

/// Redacts every `inlineCredential` field. An Envoy route to an AWS Lambda function has the AWS access key in such a field.
fn hide_credentials(value: &mut Value) {
    if let Some(credential) = value.get_mut("inlineCredential") {
        *credential = REDACTED.into();
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(hide_credentials),
        Value::Object(fields) => fields.values_mut().for_each(hide_credentials),
        _ => {}
    }
}

/// Redacts the private content of a secret. Certificates stay visible.
fn hide_key(secret: &mut Value) {
    let Some(fields) = secret.as_object_mut() else { return };
    for (field, value) in fields.iter_mut() {
        match field.as_str() {
            "name" | "validationContext" => {}
            "tlsCertificate" => {
                if let Some(certificate) = value.as_object_mut() {
                    certificate.retain(|field, _| field == "certificateChain");
                    certificate.insert("privateKey".into(), json!({"inlineString": REDACTED}));
                }
            }
            _ => *value = REDACTED.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_dump_redacts_secrets_except_certificates() {
        let mut secret = json!({"name": "a", "tlsCertificate": {"certificateChain": {"inlineString": "C"}, "privateKey": {"inlineString": "K"}, "password": {}}});
        hide_key(&mut secret);
        let shown = json!({"certificateChain": {"inlineString": "C"}, "privateKey": {"inlineString": REDACTED}});
        assert_eq!(secret, json!({"name": "a", "tlsCertificate": shown}));
        let mut generic = json!({"name": "a", "genericSecret": {"secret": {"inlineString": "K"}}});
        hide_key(&mut generic);
        assert_eq!(generic["genericSecret"], REDACTED);
        let mut trust = json!({"name": "a", "validationContext": {"trustedCa": {"inlineString": "C"}}});
        let before = trust.clone();
        hide_key(&mut trust);
        assert_eq!(trust, before);
    }
}
