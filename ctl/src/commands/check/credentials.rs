//! Checks expiry: the user's token, and Kuma's certificate authorities.
use serde_json::Value;
use time::{Duration, OffsetDateTime};
use ursa_diagnosis::{
    CheckFinding,
    check::{authorities, plane},
};

use super::Facts;

/// Warn this long before a user token expires. Such tokens are often valid for only a day.
const SOON_OF_TOKEN: Duration = Duration::hours(4);

pub(super) fn token(facts: &Facts) -> Vec<CheckFinding> {
    let claims = facts.context.token.split('.').nth(1).and_then(claims);
    let ends = claims.and_then(|claims| OffsetDateTime::from_unix_timestamp(claims["exp"].as_i64()?).ok());
    let advice = "Get a new one: `ursactl token user`, then `ursactl login`";
    ends.map(|ends| {
        plane::expiry(
            "Your token",
            (ends - facts.now()).whole_seconds(),
            SOON_OF_TOKEN.whole_seconds(),
            advice,
        )
    })
    .into_iter()
    .collect()
}

/// Decodes the claims of a token without verifying them.
fn claims(part: &str) -> Option<Value> {
    use base64::Engine;
    let bytes = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(part).ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Checks the control plane's CA and the CAs of the meshes' trust domains.
pub(super) fn authorities(facts: &Facts) -> Vec<CheckFinding> {
    let now = facts.now().unix_timestamp();
    let trusts = facts
        .items("/meshtrusts")
        .iter()
        .flat_map(|trust| authorities::of_trust(&trust["spec"], now));
    let own = plane::authority(&facts.context.ca, now).into_iter();
    authorities::summarized(own.chain(trusts).collect())
}
