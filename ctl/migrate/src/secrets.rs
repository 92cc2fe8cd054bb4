//! Converts Secrets, and the references to them.
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};
use ursa_model::Kind;

use crate::{
    conversion::Conversion,
    fields::{Result, finish, take_text, text},
    model::{ConvertedResource, KumaResource},
};

/// Parts of the names of the Secrets that belong to Kuma's control plane.
const OF_CONTROL_PLANE: [&str; 5] = [
    "-token-signing-",
    "-token-revocations",
    "admin-user-token",
    "envoy-admin-ca",
    "inter-cp-ca",
];

pub(crate) fn convert(conversion: &mut Conversion<'_>, old: &KumaResource, kind: Kind) -> Result {
    if OF_CONTROL_PLANE.iter().any(|part| old.name.contains(part)) {
        conversion.changed(old, "It is left out: Ursa has its own keys, and accepts none of Kuma's tokens.");
        return Ok(());
    }
    let mut spec = old.spec.clone();
    let data = take_text(&mut spec, "text")
        .map(|text| BASE64_STANDARD.encode(text))
        .or(take_text(&mut spec, "data"));
    finish(&spec, "")?;
    conversion
        .out
        .resources
        .push(ConvertedResource::replacing(old, kind, json!({"data": data})));
    Ok(())
}

fn decoded(data: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(data.replace(char::is_whitespace, "")).ok()?).ok()
}

/// Returns the text of one of Kuma's data sources, if the input has it.
pub(crate) fn content(conversion: &Conversion<'_>, source: &Value) -> Option<String> {
    let (plain, encoded) = match conversion.find("Secret", text(&source["secret"])) {
        Some(secret) => (&secret.spec["text"], &secret.spec["data"]),
        None => (&source["inlineString"], &source["inline"]),
    };
    plain.as_str().map(str::to_owned).or_else(|| decoded(encoded.as_str()?))
}

/// Converts one of Kuma's data sources. An inline value becomes a Secret, whose name ends with `purpose`.
pub(crate) fn source(conversion: &mut Conversion<'_>, old: &KumaResource, mut source: Value, purpose: &str) -> Result<Value> {
    if source.is_null() || source["type"].is_string() {
        return Ok(source);
    }
    let secret = |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let converted = if let Some(name) = take_text(&mut source, "secret") {
        if conversion.find("Secret", &name).is_none() {
            conversion.changed(
                old,
                format!("It needs the Secret {name}, which the input lacks: copy it from Kuma."),
            );
        }
        secret(&name)
    } else if let Some(path) = take_text(&mut source, "file") {
        conversion.changed(old, format!("Each zone control plane needs the file {path}."));
        json!({"type": "File", "file": {"path": path}})
    } else {
        let data = take_text(&mut source, "inline").or_else(|| Some(BASE64_STANDARD.encode(take_text(&mut source, "inlineString")?)));
        let name = format!("{}-{purpose}", old.name);
        conversion
            .out
            .resources
            .push(ConvertedResource::beside(old, Kind::Secret, &name, json!({"data": data})));
        secret(&name)
    };
    finish(&source, purpose).map(|()| converted)
}
