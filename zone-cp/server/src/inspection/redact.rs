//! Removes the proxy's token from an Envoy config dump, where it is part of the metadata of the streams to this control plane. Envoy itself omits
//! private keys. Source: Kuma, `pkg/envoy/admin/sanitize.go`.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Deserialize;
use tracing::error;
use ursa_questions::question::DiagnosticQueryError;

/// The placeholder that Kuma and Envoy use.
const REDACTED: &str = "[redacted]";

/// The parts of a config dump that may contain the token. All other fields are skipped.
#[derive(Deserialize)]
struct Dump {
    #[serde(default)]
    configs: Vec<Part>,
}

#[derive(Deserialize)]
struct Part {
    bootstrap: Option<Bootstrap>,
}

#[derive(Deserialize)]
struct Bootstrap {
    #[serde(default)]
    dynamic_resources: Dynamic,
    #[serde(default)]
    hds_config: Source,
}

#[derive(Default, Deserialize)]
struct Dynamic {
    #[serde(default)]
    ads_config: Source,
}

#[derive(Default, Deserialize)]
struct Source {
    #[serde(default)]
    grpc_services: Vec<Service>,
}

#[derive(Deserialize)]
struct Service {
    #[serde(default)]
    initial_metadata: Vec<Header>,
}

#[derive(Deserialize)]
struct Header {
    #[serde(default)]
    key: String,
    #[serde(default)]
    value: String,
}

/// Replaces the proxy's token in a config dump.
///
/// # Errors
/// Fails if it is not certain that the token was removed.
pub(super) fn tokens(dump: Bytes) -> Result<Bytes, DiagnosticQueryError> {
    let refuse =
        || DiagnosticQueryError::unanswered("the proxy's Envoy answered with something that may hold its token, so it is not shown");
    let parsed: Dump = serde_json::from_slice(&dump).map_err(|why| {
        // Do not log the error's text, which may quote a secret.
        error!(line = why.line(), column = why.column(), "an Envoy's configuration cannot be read");
        refuse()
    })?;
    let bootstraps = parsed.configs.into_iter().filter_map(|part| part.bootstrap);
    let sources = bootstraps.flat_map(|bootstrap| [bootstrap.dynamic_resources.ads_config, bootstrap.hds_config]);
    let headers = sources
        .flat_map(|source| source.grpc_services)
        .flat_map(|service| service.initial_metadata);
    let secret = headers.filter(|header| header.key.eq_ignore_ascii_case("authorization") && !header.value.is_empty());
    let secrets: BTreeSet<String> = secret.map(|header| header.value).collect();
    if secrets.is_empty() {
        return Ok(dump);
    }
    let mut text = String::from_utf8(dump.into()).map_err(|_| refuse())?;
    for secret in secrets {
        // A real token has no character that JSON escapes, so it appears literally in the text.
        // Refuse any other value, because the replacement could miss it.
        if !text.contains(&secret) {
            return Err(refuse());
        }
        text = text.replace(&secret, REDACTED);
    }
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dump(token: &str) -> String {
        let metadata = format!(r#"{{"grpc_services": [{{"initial_metadata": [{{"key": "authorization", "value": "{token}"}}]}}]}}"#);
        format!(
            r#"{{"configs": [{{"@type": "b", "bootstrap": {{"node": {{"id": "a.b"}}, "dynamic_resources": {{"ads_config": {metadata}}}, "hds_config": {metadata}}}}},
            {{"@type": "c", "static_clusters": [{{"name": "x"}}]}}]}}"#
        )
    }

    #[test]
    fn no_token_leaves_the_zone() {
        let shown = tokens(dump("ey.J.w").into()).unwrap();
        let shown = String::from_utf8(shown.into()).unwrap();
        assert_eq!(shown, dump(REDACTED));
        let without = Bytes::from_static(br#"{"configs": [{"static_clusters": []}]}"#);
        assert_eq!(tokens(without.clone()).unwrap(), without);
        for doubtful in [dump(r"ey.\u004a.w"), "no JSON: ey.J.w".to_owned()] {
            let refused = tokens(doubtful.into()).unwrap_err().to_string();
            assert!(!refused.contains("ey."), "{refused}");
        }
    }
}
