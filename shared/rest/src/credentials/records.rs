//! Records the facts of each issued token in a Config, and lists them with the tokens in use. No token itself is stored.
//!
//! A record's name has the token's kind and expiry, so issuing a token finds the records to delete without reading any.

use std::collections::{BTreeMap, BTreeSet};

use time::OffsetDateTime;
use ursa_api::tokens::{TokenInfo, TokenKind, TokenList, TokenState, ZoneTokenUsage};
use ursa_backend::{bootstrap, keys};
use ursa_diagnosis::check::tokens::{describe, of_users};
use ursa_model::{Kind, Resource, ResourceKey, Timestamp};
use ursa_pki::token::TokenSecretFamily;
use ursa_questions::question;
use ursa_state::{Changeset, RequestId, ResourceCatalog, StoreView, WriteOp, records::StoredRecord};
use uuid::Uuid;

use crate::base::{Error, HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};
use crate::writing::propose_error;

/// Maximum number of records for each kind of token. A further token replaces the record that expires first.
const MAX_RECORDS: usize = 10_000;
/// Maximum number of records that the issuing of one token deletes.
const MAX_PRUNED: usize = 100;

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Access"]
        /// The tokens that this control plane has issued, and those that zones and proxies use
        GET "/tokens" => get, Admin("the list of tokens");
    }
}

/// Returns the secrets that sign and revoke this kind of token.
pub(super) fn family(kind: TokenKind, mesh: &str) -> TokenSecretFamily {
    match kind {
        TokenKind::User => TokenSecretFamily::user(),
        TokenKind::Zone => TokenSecretFamily::zone(),
        TokenKind::Dataplane => TokenSecretFamily::dataplane(mesh),
    }
}

/// Returns the records of one kind of token, in the order of their expiry.
fn records(view: &StoreView, kind: TokenKind) -> impl Iterator<Item = &Resource> {
    let prefix = TokenInfo::KIND.named(&format!("{kind}-"));
    view.list(Kind::Config)
        .map(AsRef::as_ref)
        .filter(move |config: &&Resource| config.name().starts_with(&prefix))
}

/// Returns the operations that record a token, and that delete the records of expired tokens.
pub(super) fn ops(call: &RequestContext, token: &str) -> Vec<WriteOp> {
    let Some(mut info) = describe(token) else { return Vec::new() };
    info.issued_by.clone_from(&call.caller.user.name);
    let name = |expiry: i64| TokenInfo::KIND.named(&format!("{}-{expiry:012}-", info.kind));
    let (view, now) = (&call.catalog.durable, name(OffsetDateTime::now_utc().unix_timestamp()));
    let excess = (records(view, info.kind).count() + 1).saturating_sub(MAX_RECORDS);
    let old = records(view, info.kind)
        .enumerate()
        .take_while(|(index, record)| *index < excess || record.name() < now.as_str());
    let mut ops: Vec<WriteOp> = old
        .take(MAX_PRUNED)
        .map(|(_, record)| WriteOp::delete(record.key.clone()))
        .collect();
    let name = format!("{}{}", name(info.expires_at), Uuid::new_v4().simple());
    ops.extend(info.save(call.api().site.labels(), &name, view).map(WriteOp::Put));
    ops
}

/// Records a token before its holder gets it, so that no token is missing from the list.
pub(super) async fn record(call: &RequestContext, token: &str) -> Result<(), Error> {
    let id = RequestId(Uuid::new_v4().as_u128());
    let mut set = Changeset::each(id, Timestamp::now(), ops(call, token));
    set.actor.clone_from(&call.caller.user.name);
    call.api()
        .backend
        .propose(set)
        .await
        .map(drop)
        .map_err(|why| propose_error(&why, id))
}

/// Returns the recorded tokens of one kind. Those of users include the stored token of the first administrator. The check
/// `records` reports the unreadable records, and a revocation warns of them.
fn issued(view: &StoreView, kind: TokenKind) -> impl Iterator<Item = TokenInfo> {
    let administrator = bootstrap::admin_token_in(view).filter(|_| kind == TokenKind::User);
    records(view, kind)
        .filter_map(|record| TokenInfo::parse(record).ok())
        .chain(administrator.and_then(|token| describe(&token)))
}

/// Sets the state of each token from the stored keys and revocation lists.
fn judge(catalog: &ResourceCatalog, tokens: &mut [TokenInfo]) {
    let (mut known, now) = (BTreeMap::new(), OffsetDateTime::now_utc().unix_timestamp());
    for token in tokens {
        let read = || keys::known(catalog, &family(token.kind, &token.mesh), &token.mesh);
        let known = known.entry((token.kind, token.mesh.clone())).or_insert_with(read);
        // A zone has no private keys of zone tokens, and it accepts proxies with the keys from before it joined. So a token in use has a key.
        let has_key = token.used_by.count > 0 || known.keys.get(&token.key_id).is_some();
        token.state = match (known.revoked.contains(&token.id), has_key) {
            (true, _) => TokenState::Revoked,
            (_, false) => TokenState::KeyRemoved,
            _ if token.expires_at <= now => TokenState::Expired,
            _ => TokenState::Valid,
        };
    }
}

/// Returns the tokens of users whose expiry `ursactl check` and the metrics warn of.
pub fn watched_user_tokens(catalog: &ResourceCatalog) -> Vec<TokenInfo> {
    let mut tokens: Vec<TokenInfo> = issued(&catalog.durable, TokenKind::User).collect();
    judge(catalog, &mut tokens);
    of_users(tokens)
}

/// Returns the zones that have a valid token but no Zone resource: they have not connected yet, or were deleted.
pub fn absent_zones(catalog: &ResourceCatalog) -> BTreeSet<String> {
    let is_absent = |token: &TokenInfo| ResourceKey::new(Kind::Zone, "", &token.holder).is_ok_and(|key| catalog.get(&key).is_none());
    let mut tokens = Vec::from_iter(issued(&catalog.durable, TokenKind::Zone).filter(is_absent));
    judge(catalog, &mut tokens);
    tokens
        .into_iter()
        .filter(|token| token.state == TokenState::Valid)
        .map(|token| token.holder)
        .collect()
}

/// Returns the issued tokens, and those in use. A global control plane asks its zones.
pub(super) async fn list(call: &RequestContext) -> TokenList {
    let (in_use, missing) = match (&call.api().plane, call.api().site.is_global()) {
        (_, true) => {
            let survey = call.survey::<ZoneTokenUsage>(question::TokenUsageQuery {}).await;
            (survey.zones.into_iter().flat_map(|zone| zone.0).collect(), survey.missing)
        }
        (Some(state), false) => (state().await.tokens_in_use, Vec::new()),
        (None, false) => Default::default(),
    };
    let kinds = [TokenKind::User, TokenKind::Zone, TokenKind::Dataplane];
    let recorded = kinds.into_iter().flat_map(|kind| issued(&call.catalog.durable, kind));
    // A renewed token keeps its id, so the key has the expiry too.
    let mut all = BTreeMap::<_, TokenInfo>::new();
    for mut token in recorded.chain(in_use) {
        let (key, users) = (
            (
                token.kind,
                token.mesh.clone(),
                token.holder.clone(),
                token.expires_at,
                token.id.clone(),
            ),
            std::mem::take(&mut token.used_by),
        );
        all.entry(key).or_insert(token).used_by.add(users);
    }
    let mut items: Vec<TokenInfo> = all.into_values().collect();
    judge(&call.catalog, &mut items);
    let known = [TokenSecretFamily::user(), TokenSecretFamily::zone()].map(|family| keys::known(&call.catalog, &family, "").keys);
    let public_keys = known.iter().flat_map(|keys| keys.values()).map(|key| key.to_pem()).collect();
    TokenList {
        items,
        missing,
        public_keys,
    }
}

async fn get(call: RequestContext) -> HandlerResult<TokenList> {
    ok(&list(&call).await)
}
