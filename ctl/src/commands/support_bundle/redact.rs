//! Removes possible credentials from the responses in a support bundle.
//!
//! Control planes already mask their own secrets. But users can write credentials into policies, as header values or in patches,
//! and these reach Envoy's configuration. So this module removes values both by field name and by their format. If a value might
//! be a credential, it is removed.
use serde_json::Value;

const REDACTED: &str = "***";
/// If a field's name contains one of these words, all strings in and under the field are removed. Names are compared in lower
/// case, without `_` and `-`.
const SECRET_FIELDS: [&str; 14] = [
    "password",
    "credential",
    "privatekey",
    "apikey",
    "accesskey",
    "authorization",
    "inline",
    "headers",
    "queryparameters",
    "initialmetadata",
    "customtags",
    "resourceattributes",
    "configuration",
    "dynamicmetadata",
];
/// A string is removed if the name of its own field ends with one of these words.
const SECRET_ENDINGS: [&str; 3] = ["token", "secret", "key"];
/// Fields that are kept even inside a secret field, because they only name or describe the secret value.
const LABELS: [&str; 4] = ["key", "name", "@type", "appendaction"];

/// Removes credentials from a JSON value.
pub(super) fn value(value: &mut Value) {
    walk(value, "", false);
}

fn walk(value: &mut Value, field: &str, is_below_secret: bool) {
    match value {
        Value::String(text) => {
            let is_label = LABELS.contains(&field);
            let is_secret = is_below_secret || SECRET_ENDINGS.iter().any(|ending| field.ends_with(ending));
            *text = if is_secret && !is_label {
                REDACTED.to_owned()
            } else {
                without_credentials(text)
            };
        }
        Value::Array(items) => items.iter_mut().for_each(|item| walk(item, field, is_below_secret)),
        Value::Object(fields) => {
            for (name, value) in fields {
                let name = name.to_ascii_lowercase().replace(['_', '-'], "");
                walk(
                    value,
                    &name,
                    is_below_secret || SECRET_FIELDS.iter().any(|secret| name.contains(secret)),
                );
            }
        }
        _ => {}
    }
}

/// Removes private keys, JSON web tokens, and the user, password and query of URLs from a text.
fn without_credentials(text: &str) -> String {
    if text.contains("PRIVATE KEY") {
        return REDACTED.to_owned();
    }
    let word = |word: &str| {
        let (word, end) = word.split_at(word.trim_end().len());
        let word = match word.split_once("://") {
            Some((scheme, rest)) => {
                let (rest, query) = rest.split_once('?').map_or((rest, ""), |(rest, _)| (rest, "?***"));
                let host = rest
                    .rsplit_once('@')
                    .map_or_else(|| rest.to_owned(), |(_, host)| format!("{REDACTED}@{host}"));
                format!("{scheme}://{host}{query}")
            }
            None => word.to_owned(),
        };
        // A JSON web token begins with `eyJ`, which is `{"` in base64.
        match word.split_once("eyJ") {
            Some((before, rest)) if rest.len() >= 20 => format!("{before}{REDACTED}{end}"),
            _ => word + end,
        }
    };
    text.split_inclusive(char::is_whitespace).map(word).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn credentials_go_and_what_explains_a_fault_stays() {
        let mut dump = json!({
            "request_headers_to_add": [{"header": {"key": "x-team", "value": "hunter2"}}],
            "match": {"prefix": "/pay", "headers": [{"name": "x-key", "string_match": {"exact": "hunter2"}}]},
            "lua": {"default_source_code": {"inline_string": "hunter2"}},
            "otlp": {"endpoint": "https://me:hunter2@collector:4318/v1?key=hunter2", "token_file": "/etc/token", "client_secret": "hunter2"},
            "message": "refused eyJhbGciOiJSUzI1NiJ9.hunter2.c2ln for spiffe://default/web\n",
            "pem": "-----BEGIN EC PRIVATE KEY-----\nhunter2",
        });
        value(&mut dump);
        let text = dump.to_string();
        assert!(!text.contains("hunter2"), "{text}");
        for kept in [
            "x-team",
            "/pay",
            "x-key",
            "collector:4318/v1",
            "/etc/token",
            "refused *** for spiffe://default/web\\n",
        ] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
    }
}
