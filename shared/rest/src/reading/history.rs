//! Shows the differences between two revisions, and what each revision changed.

use std::collections::BTreeSet;

use ursa_api::{
    history::{ChangeSummary, ChangeWithValues, HistoryEntry, RevisionRange},
    lists::{ListPage, LogPage},
};
use ursa_diagnosis::touching::ServiceWithProxies;
use ursa_model::{Kri, ResourceKey};
use ursa_state::{ChangeOperation, KeyFilter, LogEntry, ResourceChange, records::InternalRecordKind};

use super::past::{self, Selection};
use crate::base::{Envelope, Error, HandlerResult, ok, parameters};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext};

/// Minimum number of revisions that are read at once, because many in a row may only record tokens or alarms.
const MIN_READ: usize = 64;

pub(super) fn routes() -> Vec<ApiRoute> {
    let from = parameters::text("from", "After this revision or time");
    let required_from = parameters::QueryParameter { required: true, ..from };
    let to = parameters::text("to", "Up to this revision or time");
    routes! { [tag: "Changes", condition: "Only administrators see changes of secrets, and who made a change."]
        /// List the resources that differ between two revisions
        GET "/_changes" => changes, Reader, query: [required_from, to, TYPE, MESH, NAME, HISTORY, SIZE, OFFSET];
        /// Who changed what
        GET "/_history" => log, Reader, query: [from, to, TYPE, MESH, NAME, HISTORY, SIZE,
            flag("skipEmpty", "Leave out revisions that change no resource"),
            text("touching", "Leave out recent revisions that cannot affect the calls to the service with this KRI")];
    }
}

/// Converts a change for a response. The resource's old and new content is included only if `has_values` is set. Clear it for a caller who
/// may see that the resource changed, but may not read the resource.
pub(crate) fn valued(change: &ResourceChange, has_values: bool) -> ChangeWithValues<Envelope<'_>> {
    let operation = match (&change.before, &change.after) {
        (None, _) => ChangeOperation::Create,
        (_, None) => ChangeOperation::Delete,
        _ => ChangeOperation::Update,
    };
    ChangeWithValues {
        named: ChangeSummary::of(&change.key, operation),
        before: change.before.as_deref().filter(|_| has_values).map(Envelope),
        after: change.after.as_deref().filter(|_| has_values).map(Envelope),
    }
}

fn selection(call: &RequestContext) -> Result<Selection, Error> {
    past::require_history(call, call.query.first("history"))?;
    Selection::of(call, call.query.first("type"), call.query.first("mesh"), call.query.first("name"))
}

async fn changes(call: RequestContext) -> HandlerResult<RevisionRange<ListPage<ChangeWithValues<Envelope<'static>>>>> {
    let size = call.query.size()?;
    let wanted = selection(&call)?;
    let from = past::parameter(&call, "from")?
        .ok_or_else(|| Error::invalid_field("Could not read the history", "from", "must be given: a revision, or a time"))?;
    let to = past::parameter(&call, "to")?;
    let (from, to, found) = past::read_blocking(&call, move |view| {
        let from = from.resolve(view, "from")?;
        let to = to.map_or(Ok(view.revision()), |to| to.resolve(view, "to"))?;
        in_order(from, to)?;
        let has = |key: &ResourceKey| wanted.has(key);
        let one = wanted.key();
        let all = one.as_ref().map_or(KeyFilter::Matching(&has), KeyFilter::Key);
        let past = view.past();
        past.diff(to, to, all).map_err(|error| past::failed("to", error))?;
        Ok((from, to, past.diff(from, to, all).map_err(|error| past::failed("from", error))?))
    })
    .await?;
    let page = call.page(size, found)?;
    let rest = page.borrowed(|change| valued(change, true));
    ok(&range(&call, from, to, rest))
}

async fn log(call: RequestContext) -> HandlerResult<RevisionRange<LogPage<HistoryEntry>>> {
    let size = call.query.size()?;
    let wanted = selection(&call)?;
    let (from, to) = (past::parameter(&call, "from")?, past::parameter(&call, "to")?);
    let skips_empty = call.query.flag("skipEmpty")?;
    let touching = Some(call.query.first("touching")).filter(|kri| !kri.is_empty());
    let touching = touching.map(|kri| (call.catalog.clone(), kri.parse::<Kri>()));
    let (from, to, mut found) = past::read_blocking(&call, move |view| {
        let mut unrelated = BTreeSet::new();
        if let Some((catalog, kri)) = touching {
            let service = kri.ok().and_then(|kri| ServiceWithProxies::find(&catalog, &kri));
            let service =
                service.ok_or_else(|| Error::invalid_field("Could not read the history", "touching", "must be the KRI of a service"))?;
            let touches = |change: &ResourceChange| {
                change
                    .before
                    .iter()
                    .chain(&change.after)
                    .any(|version| service.is_touched_by(version))
            };
            let recent = view.changes_since(view.floor()).into_iter().flatten();
            unrelated.extend(recent.filter(|one| !one.changes.iter().any(touches)).map(|one| one.revision));
        }
        let past = view.past();
        let from = from.map_or(Ok(past.oldest()), |from| from.resolve(view, "from"))?;
        let to = to.map_or(Ok(view.revision()), |to| to.resolve(view, "to"))?;
        in_order(from, to)?;
        let has = |key: &ResourceKey| wanted.has(key) || (wanted.is_everything() && is_bookkeeping(key));
        let one = wanted.key();
        let all = one.as_ref().map_or(KeyFilter::Matching(&has), KeyFilter::Key);
        past.diff(to, to, all).map_err(|error| past::failed("to", error))?;
        let (mut found, mut newest) = (Vec::new(), Some(to));
        while let Some(to) = newest.filter(|to| *to >= from && found.len() <= size) {
            let most = (size + 1).max(MIN_READ);
            let read = past
                .log(from, to, all, !wanted.is_everything(), most)
                .map_err(|error| past::failed("from", error))?;
            newest = read.get(most - 1).and_then(|last| last.revision.checked_sub(1));
            found.extend(
                read.into_iter()
                    .filter(|entry| !unrelated.contains(&entry.revision))
                    .filter(|entry| !skips_empty || !entry.changes.is_empty())
                    .filter_map(without_bookkeeping),
            );
        }
        Ok((from, to, found))
    })
    .await?;
    let more = found.len() > size;
    found.truncate(size);
    let is_admin = call.is_admin();
    let last = found.last().map(|entry| entry.revision).filter(|_| more);
    let rest = LogPage {
        items: found.iter().map(|entry| shown(entry, is_admin)).collect(),
        next: last.map(|last| call.link_with(&[("to", &last.saturating_sub(1).to_string())])),
    };
    ok(&range(&call, from, to, rest))
}

/// Whether a resource records issued tokens, alarms or forgotten proxies. Such records change nothing in the mesh.
fn is_bookkeeping(key: &ResourceKey) -> bool {
    InternalRecordKind::of(key).is_some_and(|kind| !kind.rules().in_history)
}

/// Removes the records of issued tokens and of alarms from a revision. Returns `None` if it has changed nothing else.
fn without_bookkeeping(mut entry: LogEntry) -> Option<LogEntry> {
    let had_changes = !entry.changes.is_empty();
    entry.changes.retain(|(key, _)| !is_bookkeeping(key));
    (!had_changes || !entry.changes.is_empty()).then_some(entry)
}

fn shown(entry: &LogEntry, is_admin: bool) -> HistoryEntry {
    HistoryEntry {
        revision: entry.revision,
        time: entry.at.rfc3339(),
        actor: if is_admin { entry.actor.to_string() } else { String::new() },
        changes: entry
            .changes
            .iter()
            .map(|(key, operation)| ChangeSummary::of(key, *operation))
            .collect(),
    }
}

fn range<T>(call: &RequestContext, from: u64, to: u64, rest: T) -> RevisionRange<T> {
    let view = &call.catalog.durable;
    RevisionRange {
        history: view.history_id().to_string(),
        oldest: view.past().oldest(),
        from,
        to,
        rest,
    }
}

fn in_order(from: u64, to: u64) -> Result<(), Error> {
    if from <= to {
        return Ok(());
    }
    let reason = format!("must not be newer than to, which is revision {to}");
    Err(Error::invalid_field("Could not read the history", "from", reason))
}
