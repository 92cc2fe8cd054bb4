//! Ends tokens before they expire: one by its id, or all of a kind by a new signing key.
//!
//! Invariant: a change that ends the stored token of the first administrator replaces that token in the same revision.

use std::collections::{BTreeMap, BTreeSet};

use std::{fmt, time::Duration};

use time::OffsetDateTime;
use ursa_api::tokens::{KeyRotation, KeyRotationStep, RevocationRequest, TokenChange, TokenInfo, TokenKind, TokenState};
use ursa_backend::{bootstrap, defaults, keys, revocations};
use ursa_diagnosis::{
    check::tokens::describe,
    listed,
    why::{self, MeshDiagnosisState, RevocationEffect},
};
use ursa_model::{Kind, ResourceKey, ResourceOrigin, Timestamp};
use ursa_pki::token::{self, Revocations, SigningKey, SigningKeyMarker, UserClaims, VerifyingKey, stored::TokenSecretPurpose};
use ursa_runtime::error::ErrorChain;
use ursa_state::{ApplyOutcome, ResourceCatalog, WriteOp, records::StoredRecord};
use uuid::Uuid;

use super::records::{self, family};
use super::zone_keys;
use crate::access::auth::bearer;
use crate::base::{Error, HandlerResult, ok};
use crate::routing::{ApiRoute, RequestContext, TypedBody};
use crate::writing::{Write, WriteId, commit_with};
use crate::{
    reading::{lost, wait},
    routes,
};

const INVALID: &str = "Invalid request";

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Access", query: [WAIT]]
        /// Revoke a token and its certificates, and disconnect the zone or the proxies that use it
        POST "/tokens/revoke" => revoke, Admin("the revocation of tokens"), example: r#"{"id": "0e7a1c52-9d3b-4f0e-8a11-3c5d7e9f1b24", "kind": "user"}"#;
        /// Add a key that signs tokens, or remove the old keys
        POST "/tokens/rotate-key" => rotate, Admin("the signing keys of tokens"), example: r#"{"kind": "dataplane", "mesh": "default"}"#;
    }
}

fn failed(why: impl fmt::Display) -> Error {
    tracing::error!(%why, "cannot change the keys or revocations of tokens");
    Error::internal("Could not change the tokens")
}

/// Checks that this control plane may change this kind of token, and that only a proxy's token has a mesh.
fn check_scope(call: &RequestContext, kind: TokenKind, mesh: &str) -> Result<(), Error> {
    let exists = ResourceKey::mesh_itself(mesh).is_ok_and(|key| call.catalog.get(&key).is_some());
    match kind {
        _ if call.api().read_only => Err(Error::read_only("this control plane takes no writes by its API")),
        TokenKind::Dataplane if !exists => Err(Error::invalid_field(INVALID, "mesh", format!("there is no mesh {mesh:?}"))),
        TokenKind::User | TokenKind::Zone if !mesh.is_empty() => {
            Err(Error::invalid_field(INVALID, "mesh", "is only for the kind dataplane"))
        }
        TokenKind::Zone if call.api().site.is_federated() => Err(Error::conflict("the global control plane checks zone tokens: ask there")),
        _ => Ok(()),
    }
}

fn secret_key(mesh: &str, name: &str) -> Result<ResourceKey, Error> {
    ResourceKey::new(if mesh.is_empty() { Kind::GlobalSecret } else { Kind::Secret }, mesh, name).map_err(Error::bad_request)
}

fn administrator(call: &RequestContext) -> Option<TokenInfo> {
    describe(&bootstrap::admin_token_in(&call.catalog.durable)?)
}

async fn newest_user_key(call: &RequestContext) -> Result<(String, SigningKey), Error> {
    let secrets = keys::of_family(&call.catalog, &family(TokenKind::User, ""), "");
    let read = tokio::task::spawn_blocking(move || family(TokenKind::User, "").signing_key(keys::named(&secrets)));
    read.await
        .map_err(failed)?
        .map_err(|why| Error::broken_signing_key(why.to_string()))
}

/// Returns the operation that replaces the administrator's token, and says so in `change`.
async fn new_administrator(call: &RequestContext, (key_id, key): (String, SigningKey), change: &mut TokenChange) -> Result<WriteOp, Error> {
    change.done += " A new administrator's token is in the file admin-user-token, in the data folder of each node.";
    bootstrap::admin_token(&call.api().site, &call.catalog, key_id, key)
        .await
        .map_err(failed)
}

async fn commit(
    call: &RequestContext,
    id: WriteId,
    subject: String,
    mut ops: Vec<WriteOp>,
    mut change: TokenChange,
) -> HandlerResult<TokenChange> {
    if call.api().site.is_global() {
        let ledger = revocations::ledger_after(&call.catalog, &ops, 0).await;
        match ledger {
            Ok(op) => ops.push(op),
            Err(why) => change.warnings.push(format!(
                "make a backup now: the zones keep no copy of this change, so a restore would undo it ({})",
                ErrorChain(&why)
            )),
        }
    }
    let write = Write::new(subject, ops, change.warnings.clone(), id, wait::asked(call)?);
    let answer = |applied: &ApplyOutcome, _: Option<&ResourceCatalog>, warnings| match &applied.rejected {
        None => ok(&TokenChange {
            warnings,
            ..change.clone()
        }),
        Some((_, why)) => Err(Error::conflict(format_args!("nothing was changed; try again: {why}"))),
    };
    commit_with(call, write, answer).await
}

/// Returns the mesh of a proxy's token for which none is given.
fn only_mesh(call: &RequestContext) -> Result<String, Error> {
    match call.catalog.list(Kind::Mesh).as_slice() {
        [only] => Ok(only.name().to_owned()),
        _ => Err(Error::invalid_field(
            INVALID,
            "mesh",
            "must be given, because no listed token has this id: add --mesh, or give the token with --file",
        )),
    }
}

/// Returns the valid tokens that the holder of a user's token has issued since it was made, directly or through further users.
fn descendants<'a>(all: &'a [TokenInfo], user: &'a TokenInfo) -> Vec<&'a TokenInfo> {
    let mut by_issuer = BTreeMap::<&str, Vec<&TokenInfo>>::new();
    for token in all.iter().filter(|token| token.id != user.id && !token.issued_by.is_empty()) {
        by_issuer.entry(&token.issued_by).or_default().push(token);
    }
    let (mut found, mut issuers) = (Vec::new(), vec![user]);
    while let Some(issuer) = issuers.pop() {
        let Some(issued) = by_issuer.get_mut(issuer.holder.as_str()).filter(|_| issuer.kind == TokenKind::User) else {
            continue;
        };
        for token in issued.extract_if(.., |token| token.issued_at >= issuer.issued_at) {
            issuers.push(token);
            found.extend((token.state == TokenState::Valid).then_some(token));
        }
    }
    found
}

/// Returns the operations that add tokens to their revocation lists.
fn add_to_lists(call: &RequestContext, tokens: &[&TokenInfo], effects: &BTreeMap<String, RevocationEffect>) -> Result<Vec<WriteOp>, Error> {
    let (site, mut lists) = (&call.api().site, BTreeMap::new());
    for TokenInfo { id, kind, mesh, .. } in tokens {
        let prefix = if *kind == TokenKind::Dataplane && site.is_federated() {
            keys::KEPT_PREFIX
        } else {
            ""
        };
        let key = secret_key(mesh, &format!("{prefix}{}", family(*kind, mesh).revocations()))?;
        let list = lists.entry(key).or_insert_with_key(|key| revocations::list(&call.catalog, key));
        list.extend(&Revocations::parse(id));
        if let Some(effect) = effects.get(id) {
            list.add_identities(id, &effect.paths);
        }
    }
    let mut ops = Vec::new();
    for (key, list) in lists {
        let text = list.to_text();
        if text.len() > revocations::MAX_BYTES {
            return Err(Error::conflict(format_args!(
                "{key} is full: end the old tokens with `ursactl token rotate-key`, and then delete it"
            )));
        }
        ops.push(defaults::set_secret(site, &call.catalog, key, text.as_bytes()).map_err(failed)?);
    }
    Ok(ops)
}

/// Returns the token that a revocation means. `all` has the listed tokens.
fn find(
    call: &RequestContext,
    all: &[TokenInfo],
    RevocationRequest { id, kind, mesh, force, .. }: RevocationRequest,
) -> Result<TokenInfo, Error> {
    if id.is_empty() || id.len() > 256 || !id.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',') {
        return Err(Error::invalid_field(
            INVALID,
            "id",
            "must be the id of one token, as `ursactl token list` shows it",
        ));
    }
    let spellings = Revocations::parse(&id);
    let refuse = |field, why: String| Err(Error::invalid_field(INVALID, field, why));
    let meant = all.iter().filter(|token| token.holder == id || token.id.starts_with(&id));
    let meant = listed(meant.map(|token| format!("{} ({})", token.id, token.title())));
    match (all.iter().find(|token| spellings.contains(&token.id)), kind) {
        (Some(token), Some(kind)) if kind != token.kind => refuse("kind", format!("is wrong: this is the token of {}", token.title())),
        (Some(token), _) => Ok(token.clone()),
        (None, _) if !meant.is_empty() && !force => refuse("id", format!("must be a whole id, such as {meant}")),
        // Ursa and Kuma give each token a UUID. Other programs may sign tokens with any id.
        (None, _) if Uuid::try_parse(&id).is_err() && !force => refuse(
            "id",
            "is no UUID: see `ursactl token list`, or give the token with --file. If a token has this id, add --force".to_owned(),
        ),
        (None, Some(kind)) => Ok(TokenInfo {
            id,
            kind,
            mesh: if kind == TokenKind::Dataplane && mesh.is_empty() {
                only_mesh(call)?
            } else {
                mesh
            },
            ..TokenInfo::default()
        }),
        (None, None) => refuse("kind", "must be given, because no listed token has this id".to_owned()),
    }
}

/// Runs a diagnosis of a mesh and its lost proxies, outside of the async threads.
async fn diagnose<T: Send + 'static>(
    call: &RequestContext,
    mesh: &str,
    diagnosis: impl FnOnce(&MeshDiagnosisState<'_>) -> T + Send + 'static,
) -> Result<T, Error> {
    let lost = lost::find(&*call.api().backend, &call.catalog, mesh).await.unwrap_or_default();
    let (catalog, mesh) = (call.catalog.clone(), mesh.to_owned());
    let here = call.api().site.zone_name().map(str::to_owned);
    let run = move || diagnosis(&MeshDiagnosisState::new(&catalog, &mesh, here.as_deref(), Timestamp::now()).with_lost(&lost));
    tokio::task::spawn_blocking(run).await.map_err(failed)
}

/// Returns what the revocation does for each proxy's token among `tokens`, by its id.
async fn effects(call: &RequestContext, tokens: &[&TokenInfo]) -> Result<BTreeMap<String, RevocationEffect>, Error> {
    let (mut by_mesh, mut all) = (BTreeMap::<&str, Vec<TokenInfo>>::new(), BTreeMap::new());
    for token in tokens.iter().filter(|token| token.kind == TokenKind::Dataplane) {
        by_mesh.entry(&token.mesh).or_default().push((*token).clone());
    }
    for (mesh, tokens) in by_mesh {
        let of_mesh = diagnose(call, mesh, move |state| {
            Vec::from_iter(tokens.iter().map(|token| (token.id.clone(), why::after_revocation(state, token))))
        });
        all.extend(of_mesh.await?);
    }
    Ok(all)
}

/// Returns the sentences that say what happens to the calls of revoked proxies.
fn describe_effects(effects: &BTreeMap<String, RevocationEffect>) -> String {
    let ports = match effects.values().any(|effect| effect.paths.is_empty()) {
        true => "every port with mutual TLS, because the token's identity is not known".to_owned(),
        false => format!(
            "the ports that {} may call",
            listed(BTreeSet::from_iter(effects.values().flat_map(|effect| &effect.paths)))
        ),
    };
    format!(
        " Called proxies refuse its certificates, and end its open connections after the drain time (30 s by default). A proxy without \
         Ursa's module for Envoy closes the connections of all callers at {ports}."
    )
}

async fn revoke(call: RequestContext, body: TypedBody<RevocationRequest>) -> HandlerResult<TokenChange> {
    let (request, write) = body.write_request(&call, None, " with the field id").await?;
    let (force, with_issued) = (request.force, request.with_issued);
    let all = records::list(&call).await.items;
    let token = find(&call, &all, request)?;
    let is_unknown = token.expires_at == 0;
    if with_issued && (token.kind != TokenKind::User || is_unknown) {
        return Err(Error::invalid_field(
            INVALID,
            "withIssued",
            "needs a user's token that `ursactl token list --all` shows",
        ));
    }
    let issued = descendants(&all, &token);
    let ended = Vec::from_iter(issued.iter().copied().filter(|_| with_issued).chain([&token]));
    let ends_user = |id: &str| {
        ended
            .iter()
            .any(|one| one.kind == TokenKind::User && Revocations::parse(&one.id).contains(id))
    };
    let (TokenInfo { id, kind, mesh, .. }, site) = (&token, &call.api().site);
    check_scope(&call, *kind, mesh)?;
    if call.caller.jti.as_deref().is_some_and(ends_user) && !force {
        return Err(Error::conflict(
            "this is the token of your own request, so you would lock yourself out: use another token, or add --force",
        ));
    }
    let mut change = TokenChange {
        done: match is_unknown {
            true if !mesh.is_empty() => format!("The id {id} is revoked among the {kind} tokens of mesh {mesh}."),
            true => format!("The id {id} is revoked among this control plane's {kind} tokens."),
            false => format!("The token {id} of {} is revoked.", token.title()),
        },
        ..TokenChange::default()
    };
    // Every zone obeys the global's revocations of proxy tokens, also for the tokens that the zone has signed.
    let is_for_all_zones = *kind == TokenKind::Dataplane && site.is_global();
    change.issuer_warning = (is_unknown && !is_for_all_zones).then_some(change.warnings.len());
    let unlisted = match is_for_all_zones {
        true => "no listed token has this id. The revocation applies in all zones, but only to a token of this mesh",
        false => "no listed token has this id. If a zone or another control plane has issued the token, it stays valid there",
    };
    change.warnings.extend(is_unknown.then(|| unlisted.to_owned()));
    if *kind == TokenKind::User {
        let unreadable = TokenInfo::unreadable(&call.catalog.durable);
        change.warnings.extend(unreadable.first().map(|why| why.explained()));
    }
    let names = listed(issued.iter().map(|token| format!("{} ({})", token.id, token.title())));
    match (names.is_empty(), with_issued) {
        (true, _) => {}
        (false, true) => change.done = format!("{} So are {names}.", change.done),
        (false, false) => change.warnings.push(format!(
            "the tokens that {} has issued stay valid: {names}. After a leak, repeat the command with --with-issued",
            token.holder
        )),
    }
    if *kind == TokenKind::Dataplane && site.is_federated() {
        change
            .warnings
            .push("other zones still accept the token and its certificates: revoke it at the global control plane too".to_owned());
    }
    let effects = effects(&call, &ended).await?;
    if !effects.is_empty() {
        change.done += &describe_effects(&effects);
    }
    let warnings = BTreeSet::from_iter(effects.values().filter_map(|effect| effect.warning.clone()));
    change.warnings.extend(warnings);
    let mut ops = add_to_lists(&call, &ended, &effects)?;
    if administrator(&call).is_some_and(|stored| ends_user(&stored.id)) {
        ops.push(new_administrator(&call, newest_user_key(&call).await?, &mut change).await?);
    }
    commit(&call, write, format!("revocation of the {kind} token {id}"), ops, change).await
}

/// Refuses to remove the old keys while zones or proxies may use their tokens.
async fn require_unused(call: &RequestContext, request: &KeyRotation, newest: &str) -> Result<(), Error> {
    if request.force || request.kind == TokenKind::User {
        return Ok(());
    }
    let list = records::list(call).await;
    let old = list
        .items
        .iter()
        .filter(|token| (token.kind, &token.mesh) == (request.kind, &request.mesh) && token.used_by.count > 0)
        .filter(|token| token.key_id != newest || zone_keys::predates_newest_key(call, token));
    let users: Vec<&String> = old.flat_map(|token| &token.used_by.names).collect();
    let why = match (users.is_empty(), list.missing.is_empty()) {
        (false, _) => format!("{} still use tokens of an old key: give them new tokens", listed(users)),
        (_, false) => format!(
            "the tokens in {} are not known: connect these zones",
            listed(list.missing.iter().map(|missing| &missing.zone))
        ),
        _ => return Ok(()),
    };
    Err(Error::conflict(format_args!("{why}, or add --force")))
}

/// Issues a copy of the caller's token with the same expiry, unless `key_id` has signed it or it comes from OpenID Connect.
fn new_callers_token(call: &RequestContext, (key_id, key): &(String, SigningKey)) -> Result<Option<String>, Error> {
    let (now, known) = (
        OffsetDateTime::now_utc(),
        keys::known(&call.catalog, &family(TokenKind::User, ""), ""),
    );
    let valid = bearer(&call.headers).and_then(|token| token::validate::<UserClaims>(token, &known.keys, &known.revoked, now).ok());
    let Some(valid) = valid.filter(|valid| valid.key_id != *key_id) else {
        return Ok(None);
    };
    let life = (valid.expires_at - now).unsigned_abs().max(Duration::from_secs(60));
    Ok(Some(token::issue(key, key_id, &valid.claims, life, now).map_err(failed)?.token))
}

/// Returns the operation that marks the old keys of a rotation as leaked or as removed. An ordinary first step marks none.
fn mark_keys(call: &RequestContext, request: &KeyRotation, old: &[(u64, ResourceKey)]) -> Result<Option<WriteOp>, Error> {
    let mark = match (request.step, request.leaked) {
        (KeyRotationStep::Begin, false) => return Ok(None),
        (KeyRotationStep::Begin, true) if request.kind != TokenKind::User => SigningKeyMarker::Leaked,
        (_, false) => SigningKeyMarker::Removed,
        (_, true) => {
            let why = "only begins a rotation for zones or proxies. End the tokens of users with --revoke-old";
            return Err(Error::invalid_field(INVALID, "leaked", why));
        }
    };
    let key = secret_key(&request.mesh, family(request.kind, &request.mesh).revocations())?;
    let mut list = revocations::list(&call.catalog, &key);
    for public in old
        .iter()
        .filter_map(|(_, key)| VerifyingKey::parse(&keys::content(call.catalog.get(key)?)).ok())
    {
        list.mark(mark, &public);
    }
    defaults::set_secret(&call.api().site, &call.catalog, key, list.to_text().as_bytes())
        .map(Some)
        .map_err(failed)
}

async fn rotate(call: RequestContext, body: TypedBody<KeyRotation>) -> HandlerResult<TokenChange> {
    let (request, write) = body.write_request(&call, None, " with the field kind").await?;
    let (KeyRotation { kind, mesh, step, .. }, site) = (&request, &call.api().site);
    check_scope(&call, *kind, mesh)?;
    zone_keys::check_sharing(&call, &request)?;
    if let Some((ops, change)) = zone_keys::end_own(&call, &request)? {
        return commit(&call, write, format!("own signing keys in mesh {mesh}"), ops, change).await;
    }
    let family = family(*kind, mesh);
    let secrets = keys::of_family(&call.catalog, &family, mesh);
    let numbered = secrets
        .iter()
        .filter(|secret| site.is_global() || secret.origin() != Some(ResourceOrigin::Global));
    let numbered = numbered.filter_map(|secret| match family.purpose(secret.name())? {
        TokenSecretPurpose::Key { serial, .. } => Some((serial, secret.key.clone())),
        _ => None,
    });
    let mut old: Vec<(u64, ResourceKey)> = numbered.collect();
    old.sort();
    let (mut ops, mut change, mut signer) = (Vec::new(), TokenChange::default(), None);
    let newest = if *step == KeyRotationStep::Finish {
        let (newest, _) = old
            .pop()
            .filter(|_| !old.is_empty())
            .ok_or_else(|| Error::conflict("there is no old key, so no rotation is running"))?;
        require_unused(&call, &request, &newest.to_string()).await?;
        newest
    } else {
        let next = old
            .last()
            .map_or(Some(1), |(last, _)| last.checked_add(1))
            .ok_or_else(|| Error::conflict("no higher key number is left"))?;
        let key = defaults::signing_keys(1)
            .await
            .map_err(failed)?
            .pop()
            .ok_or_else(|| failed("no key was made"))?;
        let secret = secret_key(mesh, &family.key_name(next))?;
        ops.push(defaults::set_secret(site, &call.catalog, secret, key.private_pem().as_bytes()).map_err(failed)?);
        signer = Some((next.to_string(), key));
        next
    };
    ops.extend(mark_keys(&call, &request, &old)?);
    change.done = format!("Key {newest} signs new {kind} tokens.");
    if *step == KeyRotationStep::Begin {
        change.done += " The old tokens are still valid.";
    } else {
        change.done += " The old keys are removed, and their tokens are refused.";
        ops.extend(old.into_iter().map(|(_, key)| WriteOp::delete(key)));
    }
    if *kind == TokenKind::Dataplane && *step == KeyRotationStep::RevokeOld {
        change.warnings.push(diagnose(&call, mesh, why::after_key_removal).await?);
    }
    zone_keys::complete(&call, &request, &mut ops, &mut change);
    if *kind == TokenKind::User && *step != KeyRotationStep::Begin {
        let signer = match signer {
            Some(made) => made,
            None => newest_user_key(&call).await?,
        };
        change.token = new_callers_token(&call, &signer)?;
        let recorded = change.token.iter().flat_map(|token| records::ops(&call, token));
        ops.extend(recorded.filter(|op| matches!(op, WriteOp::Put(_))));
        if administrator(&call).is_some_and(|stored| stored.key_id != signer.0) {
            ops.push(new_administrator(&call, signer, &mut change).await?);
        }
    }
    commit(&call, write, format!("signing keys {}", family.prefix()), ops, change).await
}
