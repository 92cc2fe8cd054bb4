//! The query parameters that several routes share, and the check for unknown ones. Ignoring those would mislead: a write with a misspelt
//! `wait` would not wait, and a misspelt `subject` would return all events.
use ursa_model::read::nearest;

use super::{error::Error, query::QueryString};

/// A query parameter.
#[derive(Clone, Copy, Debug)]
pub struct QueryParameter {
    pub(crate) name: &'static str,
    /// The value's type in JSON Schema.
    pub(crate) kind: &'static str,
    pub(crate) about: &'static str,
    /// Whether the handler refuses a request without this parameter.
    pub(crate) required: bool,
}

pub(crate) const fn typed(name: &'static str, kind: &'static str, about: &'static str) -> QueryParameter {
    QueryParameter {
        name,
        kind,
        about,
        required: false,
    }
}

/// Declares a parameter whose value is a text.
pub const fn text(name: &'static str, about: &'static str) -> QueryParameter {
    typed(name, "string", about)
}

/// Declares a parameter whose value is `true` or `false`.
pub const fn flag(name: &'static str, about: &'static str) -> QueryParameter {
    typed(name, "boolean", about)
}

pub(crate) const STALE: QueryParameter = flag("stale", "For reads: use this node's own state, without asking the leader");
pub(crate) const SIZE: QueryParameter = typed("size", "integer", "Items per page, 1 to 1000");
pub(crate) const OFFSET: QueryParameter = typed("offset", "integer", "Number of items to skip");
pub(crate) const NAME_PART: QueryParameter = text("name", "Only names that contain this text");
pub(crate) const NAME: QueryParameter = text("name", "Only the resource with this name");
pub(crate) const TYPE: QueryParameter = text("type", "Only items of this type");
pub(crate) const MESH: QueryParameter = text("mesh", "In this mesh");
pub(crate) const ZONE: QueryParameter = text("zone", "Only items of this zone");
pub(crate) const REVISION: QueryParameter = text("revision", "Read at this revision, or at a time such as 2026-01-31T10:00:00Z");
pub(crate) const HISTORY: QueryParameter = text("history", "The history that the revision belongs to");
pub(crate) const WINDOW: QueryParameter = text("window", "Length of the time window, such as 5m; at most 7d");
pub(crate) const WAIT: QueryParameter = text("wait", "Wait at most this time, such as 5s, until all zones have the revision");
pub(crate) const WAIT_FOR_PROXIES: QueryParameter = text("waitForProxies", "Wait at most this time until the proxies run the change");
pub(crate) const FORCE: QueryParameter = flag("force", "Write even if a cluster owns the resource, and abort its rollout");
pub(crate) const DRY_RUN: QueryParameter = flag("dryRun", "Only show what would change");

/// The parameters that turn a write into a preview, or give it a condition.
const SAFEGUARDS: [&str; 3] = [DRY_RUN.name, "plan", "unchangedSince"];
/// The parameters that limit a write to some resources.
const LIMITERS: [&str; 3] = [ZONE.name, TYPE.name, "kind"];

/// Rejects a write that would change more than its caller meant. That is so if it asks for a preview or a condition, in any spelling, that
/// is not among the `known` parameters of its route. It is also so if such a parameter is empty, as an unset shell variable leaves it.
pub(crate) fn check_write(query: &QueryString, known: &[&str]) -> Result<(), Error> {
    for name in query.names() {
        let spelling = name.replace(['-', '_'], "");
        let is_safeguard = SAFEGUARDS.iter().any(|safeguard| spelling.eq_ignore_ascii_case(safeguard));
        if !known.contains(&name) {
            if is_safeguard && query.all(name).any(|value| value != "false") {
                return Err(Error::bad_request(format_args!(
                    "this route has no {name:?}, and nothing was changed; preview changes of resources with POST /changesets?dryRun=true"
                )));
            }
        } else if (is_safeguard || LIMITERS.contains(&name)) && (query.first(name).is_empty() || query.all(name).count() > 1) {
            return Err(Error::bad_request(format_args!(
                "give {name:?} once and with a value, or leave it out; nothing was changed"
            )));
        }
    }
    Ok(())
}

/// Rejects a parameter that is not `known`. A `lenient` check rejects it only if its name resembles a known one.
pub(crate) fn check(query: &QueryString, known: &[&str], lenient: bool) -> Result<(), Error> {
    for name in query.names() {
        // Treat `filter[labels.team]` as the parameter `filter`.
        let name = name.split_once('[').map_or(name, |(name, _)| name);
        if known.contains(&name) {
            continue;
        }
        let hint = match nearest(name, known) {
            Some(near) => format!("did you mean {near:?}?"),
            None if lenient => continue,
            None => format!("known here are: {}", known.join(", ")),
        };
        return Err(Error::bad_request(format_args!("unknown query parameter {name:?}, {hint}")));
    }
    Ok(())
}

/// Rejects a `known` parameter of which a handler would read only a part: one with different values, or with brackets after its name.
pub(crate) fn check_values(query: &QueryString, known: &[&str]) -> Result<(), Error> {
    for name in query.names() {
        let plain = name.split_once('[').map_or(name, |(plain, _)| plain);
        let problem = match (plain, plain == name) {
            _ if !known.contains(&plain) => continue,
            ("filter", true) if !query.first(name).is_empty() => "must be written as filter[labels.KEY]=VALUE",
            (other, false) if other != "filter" => "must be written without brackets",
            _ if name != "tag" && query.all(name).any(|value| value != query.first(name)) => "has different values: give it once",
            _ => continue,
        };
        return Err(Error::bad_request(format_args!("the query parameter {name:?} {problem}")));
    }
    Ok(())
}
