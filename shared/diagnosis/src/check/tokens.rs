//! Warns before a token expires, while a leaked key is accepted, and while a token's zone is absent.

use std::collections::BTreeMap;

use ursa_api::tokens::{TokenInfo, TokenKind, TokenState};
use ursa_pki::token::{TokenHolderKind, TokenSummary};

use super::plane::expiry;
use crate::{CheckFinding, CheckStatus, FindingSubject};

const DAY: i64 = 86_400;
/// The earliest warning comes this many seconds before a token expires.
const MAX_NOTICE: i64 = 30 * DAY;
/// A user's token that lives shorter than this many seconds is meant to expire, and gets no warning.
const LONG_LIVED: i64 = 7 * DAY;

/// Returns the facts of a token, without verifying it.
pub fn describe(token: &str) -> Option<TokenInfo> {
    let summary = TokenSummary::of(token.trim())?;
    Some(TokenInfo {
        id: summary.id,
        kind: match summary.kind {
            TokenHolderKind::User => TokenKind::User,
            TokenHolderKind::Zone => TokenKind::Zone,
            TokenHolderKind::Dataplane => TokenKind::Dataplane,
        },
        holder: summary.holder,
        workload: summary.workload,
        mesh: summary.mesh,
        groups: summary.groups,
        zones: summary.tags.get(ursa_model::labels::ZONE).cloned().unwrap_or_default(),
        key_id: summary.key_id,
        issued_at: summary.issued_at.map_or(0, |at| at.unix_timestamp()),
        expires_at: summary.expires_at.unix_timestamp(),
        ..TokenInfo::default()
    })
}

/// Returns how many seconds before its expiry a token gets a warning. Machines renew a token earlier, when a third of its life is left.
fn notice(token: &TokenInfo) -> i64 {
    (token.expires_at.saturating_sub(token.issued_at) / 5).min(MAX_NOTICE)
}

/// Whether a token has expired, or soon will. `now` is in seconds since 1970.
pub fn is_expiring(token: &TokenInfo, now: i64) -> bool {
    token.expires_at.saturating_sub(now) < notice(token).max(1)
}

/// Returns the valid, long-lived token that expires last, for each user.
pub fn of_users(issued: Vec<TokenInfo>) -> Vec<TokenInfo> {
    let is_watched = |token: &TokenInfo| {
        token.kind == TokenKind::User && token.state == TokenState::Valid && token.expires_at.saturating_sub(token.issued_at) >= LONG_LIVED
    };
    let mut watched: Vec<TokenInfo> = issued.into_iter().filter(is_watched).collect();
    watched.sort_by_key(|token| token.expires_at);
    let last: BTreeMap<String, TokenInfo> = watched.into_iter().map(|token| (token.holder.clone(), token)).collect();
    last.into_values().collect()
}

/// Returns a finding for each token that has expired or soon will. `now` is in seconds since 1970.
pub fn findings(tokens: &[TokenInfo], now: i64) -> Vec<CheckFinding> {
    let finding = |token: &TokenInfo| {
        let (what, advice) = match token.kind {
            TokenKind::User => (
                format!("The token of {}", token.title()),
                format!("Issue a new one with `ursactl token user`. If nobody needs it: `ursactl token revoke {}`", token.id),
            ),
            TokenKind::Zone => (
                format!("The token of {}", token.title()),
                "An expired token cannot reconnect. Run `ursactl vm renew` on the zone's machine, or put a token from `ursactl token zone` \
                 into the file `global.token_file`"
                    .to_owned(),
            ),
            TokenKind::Dataplane => (
                format!("The token of proxy {}", token.used_by),
                "An expired token cannot reconnect. Run `ursactl vm renew` on the proxy's machine, or put a token from \
                 `ursactl token dataplane` into its token file"
                    .to_owned(),
            ),
        };
        expiry(&what, token.expires_at.saturating_sub(now), notice(token), &advice)
            .about(FindingSubject::named("Token", &token.id).in_mesh(&token.mesh))
    };
    tokens
        .iter()
        .map(finding)
        .filter(|finding| finding.verdict > CheckStatus::Ok)
        .collect()
}

/// Returns the finding for a key that has leaked and is still accepted. Only the keys of proxies have a mesh.
pub fn leaked_key(kind: TokenHolderKind, mesh: &str) -> CheckFinding {
    let (place, flag) = match mesh {
        "" => Default::default(),
        mesh => (format!(" in mesh {mesh}"), format!(" --mesh {mesh}")),
    };
    CheckFinding::new(
        CheckStatus::Failed,
        format!("A leaked key of {kind} tokens{place} is still accepted, and no such token is renewed"),
        format!("Issue new tokens, and run `ursactl token rotate-key {kind}{flag} --finish`"),
    )
    .about(FindingSubject::named("SigningKey", &kind.to_string()).in_mesh(mesh))
}

/// Returns the finding for a zone that has a valid token, and that the global control plane does not list.
pub fn absent_zone(zone: &str) -> CheckFinding {
    CheckFinding::new(
        CheckStatus::Warning,
        format!("Zone {zone} has a token, but has not connected yet, or was deleted"),
        format!("Start its control plane, and read its log. If you do not need the zone: `ursactl token revoke --zone {zone}`"),
    )
    .about(FindingSubject::zone(zone))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(kind: TokenKind, holder: &str, days: i64) -> TokenInfo {
        TokenInfo {
            kind,
            holder: holder.to_owned(),
            expires_at: days * DAY,
            ..TokenInfo::default()
        }
    }

    #[test]
    fn expiry_warning_starts_at_last_fifth_of_lifetime_or_30_days() {
        let verdict = |days, now| {
            let token = token(TokenKind::Zone, "east", days);
            let verdict = findings(std::slice::from_ref(&token), now * DAY)
                .pop()
                .map(|finding| finding.verdict);
            assert_eq!(is_expiring(&token, now * DAY), verdict.is_some());
            verdict
        };
        let (soon, over) = (Some(CheckStatus::Warning), Some(CheckStatus::Failed));
        assert_eq!([23, 25, 30].map(|now| verdict(30, now)), [None, soon, over]);
        assert_eq!([334, 336].map(|now| verdict(365, now)), [None, soon]);
    }

    #[test]
    fn only_the_last_long_lived_token_of_a_user_is_watched() {
        let revoked = TokenInfo {
            state: TokenState::Revoked,
            ..token(TokenKind::User, "ci", 900)
        };
        let user = |holder, days| token(TokenKind::User, holder, days);
        let all = vec![
            user("ci", 90),
            user("ci", 30),
            revoked,
            user("jane", 1),
            token(TokenKind::Zone, "east", 30),
        ];
        assert_eq!(of_users(all), [user("ci", 90)]);
    }
}
