//! Checks expiry: the user's token, node certificates and certificate authorities.
use serde_json::Value;
use time::{Duration, OffsetDateTime};
use ursa_diagnosis::{Finding, Verdict, check::plane};
use ursa_pki::Bundle;

use super::Facts;
use crate::resource::spec;

/// Warn this long before a certificate expires, which leaves time to get a new one.
const SOON: Duration = Duration::seconds(plane::CERTIFICATE_NOTICE);
/// Warn this long before a user token expires. Such tokens are often valid for only a day.
const SOON_OF_TOKEN: Duration = Duration::hours(4);

/// Returns the finding for an expiry time. `what` is the subject of the message.
fn judge(what: &str, ends: OffsetDateTime, now: OffsetDateTime, soon: Duration, advice: &str) -> Finding {
    plane::expiry(what, (ends - now).whole_seconds(), soon.whole_seconds(), advice)
}

pub(super) fn token(facts: &Facts) -> Vec<Finding> {
    let claims = facts.context.token.split('.').nth(1).and_then(claims);
    let ends = claims.and_then(|claims| OffsetDateTime::from_unix_timestamp(claims["exp"].as_i64()?).ok());
    let advice = "Get a new one: `ursactl token user`, then `ursactl login`";
    ends.map(|ends| judge("Your token", ends, facts.now(), SOON_OF_TOKEN, advice))
        .into_iter()
        .collect()
}

/// Decodes the claims of a token without verifying them.
fn claims(part: &str) -> Option<Value> {
    use base64::Engine;
    let bytes = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(part).ok()?;
    serde_json::from_slice(&bytes).ok()
}

pub(super) fn of_node(facts: &Facts) -> Vec<Finding> {
    facts.of_nodes("certificate", |cluster| plane::certificate(cluster, facts.now().unix_timestamp()))
}

/// The spec of a MeshTrust. Its bundles stay untyped, so that a bundle of a newer type does not hide the others.
#[derive(Default, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Trust {
    trust_domain: String,
    ca_bundles: Vec<Value>,
}

/// Checks the control plane's CA and the CAs of the meshes' trust domains.
pub(super) fn authorities(facts: &Facts) -> Vec<Finding> {
    let own = [(
        "The CA of the control plane's certificates".to_owned(),
        facts.context.ca.as_str(),
        "Give the control plane a new CA, then `ursactl login`",
    )];
    let trusts: Vec<Trust> = facts.items("/meshtrusts").iter().filter_map(spec).collect();
    let trusts = trusts.iter().flat_map(|trust| {
        let title = format!("A CA of trust domain {}", trust.trust_domain);
        let pems = trust.ca_bundles.iter().filter_map(|bundle| bundle["pem"]["value"].as_str());
        pems.map(move |pem| (title.clone(), pem, "Give its MeshIdentity a new CA"))
    });
    // The control plane reports its own CA if that expires soon.
    let own = own.into_iter().filter(|_| facts.reported("ca").is_empty());
    let all = own.chain(trusts).filter(|(_, pem, _)| !pem.is_empty());
    let judged = all.flat_map(|(title, pem, advice)| {
        let certificates = Bundle::parse(pem).map(|bundle| bundle.certificates().to_vec()).unwrap_or_default();
        let judged = certificates
            .into_iter()
            .map(move |ca| judge(&title, ca.validity().1, facts.now(), SOON, advice));
        judged.collect::<Vec<_>>()
    });
    let (fine, problems): (Vec<Finding>, Vec<Finding>) = judged.partition(|finding| finding.verdict == Verdict::Ok);
    match (problems.is_empty(), fine.len()) {
        (true, 0) => Vec::new(),
        (true, count) => vec![Finding::ok(format!(
            "None of {count} certificate authorities expires within 30 days"
        ))],
        (false, _) => problems,
    }
}
