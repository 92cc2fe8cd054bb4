//! The label that keeps the tags of a proxy that came from Kuma 2, and the URIs that they give its certificate. Kuma's sidecars check
//! those URIs, so their permissions keep their meaning for a caller that has moved.
//! Source: Kuma 2.14, `newWorkloadTemplate` in `pkg/core/ca/issuer/issuer.go`.

use std::collections::BTreeSet;

/// The label of a Dataplane with all its tags, as `KEY=VALUE` separated by spaces. A key may repeat. A token names the whole value, so
/// that a proxy can neither add a tag that is allowed nor drop one that is denied.
pub const LABEL: &str = "ursa.io/kuma-tags";
/// The path template by which a MeshIdentity asks for certificates in Kuma 2's form. Older zones cannot render it, and issue nothing.
pub const PATH: &str = "/{{ .KumaService }}";
/// The variable of [`PATH`].
pub const VARIABLE: &str = "KumaService";
/// The tag with the name of a service.
pub const SERVICE: &str = "kuma.io/service";
/// The tag with the name of the zone.
const ZONE: &str = "kuma.io/zone";
/// Maximum length of the label's value. A token carries the value in a request header.
const MAX_BYTES: usize = 4096;

/// Returns the value of [`LABEL`] for these tags.
pub fn encode<'a>(tags: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let sorted: BTreeSet<_> = tags.into_iter().collect();
    let words: Vec<_> = sorted.iter().map(|(key, value)| format!("{key}={value}")).collect();
    words.join(" ")
}

/// Parses the value of [`LABEL`].
///
/// # Errors
/// The value is too long, has a character that Kuma allows in no tag, or names no service.
pub fn decode(value: &str) -> Result<BTreeSet<(&str, &str)>, String> {
    if value.len() > MAX_BYTES {
        return Err(format!("must have at most {MAX_BYTES} bytes"));
    }
    let has_only = |text: &str, signs: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c));
    let mut tags = BTreeSet::new();
    for word in value.split(' ') {
        let is_valid = |(key, value): &(&str, &str)| match *key {
            "" => false,
            SERVICE => has_only(value, ".-_") && !["", ".", ".."].contains(value),
            _ => has_only(key, ".-_:/") && has_only(value, ".-_:"),
        };
        let tag = word.split_once('=').filter(is_valid);
        tags.insert(tag.ok_or_else(|| format!("{word:?} is not a tag: write KEY=VALUE, with one space between tags"))?);
    }
    match tags.iter().any(|(key, _)| *key == SERVICE) {
        true => Ok(tags),
        false => Err(format!("must have the tag {SERVICE}")),
    }
}

/// Returns the sorted services in the value of [`LABEL`]. The first one gives the proxy's SPIFFE ID. An invalid value has none.
pub fn services(value: &str) -> impl Iterator<Item = &str> {
    let tags = decode(value).unwrap_or_default().into_iter();
    tags.filter(|(key, _)| *key == SERVICE).map(|(_, service)| service)
}

/// Returns the URIs that follow the SPIFFE ID in a certificate: the IDs of the other services, then one URI for each tag.
pub fn further_uris(value: &str, trust_domain: &str, zone: &str) -> Vec<String> {
    let mut tags = decode(value).unwrap_or_default();
    // Kuma's zone adds this tag, so the files of proxies usually lack it.
    if !tags.iter().any(|(key, _)| *key == ZONE) {
        tags.insert((ZONE, zone));
    }
    let ids = services(value).skip(1).map(|service| format!("spiffe://{trust_domain}/{service}"));
    ids.chain(tags.iter().map(|(key, value)| format!("kuma://{key}/{value}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_service_and_tag_becomes_a_certificate_uri() {
        let value = encode([(SERVICE, "store_admin"), ("env", "dev"), (SERVICE, "store"), ("env", "dev")]);
        assert_eq!(services(&value).next(), Some("store"));
        assert_eq!(
            further_uris(&value, "shop", "east"),
            [
                "spiffe://shop/store_admin",
                "kuma://env/dev",
                "kuma://kuma.io/service/store",
                "kuma://kuma.io/service/store_admin",
                "kuma://kuma.io/zone/east"
            ]
        );
    }

    #[test]
    fn invalid_value_names_no_service() {
        let long = format!("{SERVICE}={}", "a".repeat(MAX_BYTES));
        for value in [
            "",
            "env=dev",
            "kuma.io/service=workload/web",
            "kuma.io/service=a b=c,d",
            "kuma.io/service=a b",
            &long,
        ] {
            assert_eq!(services(value).next(), None, "{value}");
        }
    }
}
