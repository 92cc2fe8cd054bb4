//! Reads earlier revisions for the API, on blocking threads so that other requests are not delayed.
//!
//! Reading a kind's history needs the same permission as reading the kind. Internal kinds are never shown.

use serde::Deserialize;
use ursa_model::{
    Kind, ResourceKey, Timestamp,
    kind::{ALL, StorageTier},
};
use ursa_runtime::error::ErrorChain;
use ursa_state::{HistoryReadError, Revision, StoreView};

use crate::{base::Error, routing::RequestContext};

const TITLE: &str = "Could not read the history";

/// An earlier point in the store's history, which a request gives as a revision number or as a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Point {
    Revision(Revision),
    /// The newest revision at that time.
    Time(Timestamp),
}

impl Point {
    pub(crate) fn parse(text: &str, field: &str) -> Result<Self, Error> {
        if let Ok(revision) = text.parse() {
            return Ok(Self::Revision(revision));
        }
        match Timestamp::parse_rfc3339(text) {
            Some(time) => Ok(Self::Time(time)),
            None => Err(Error::invalid_field(
                TITLE,
                field,
                "must be a revision, or a time such as 2026-01-31T10:00:00Z for the newest revision then",
            )),
        }
    }

    /// Resolves the point to a revision. May block, so do not call it on an async thread.
    pub(crate) fn resolve(self, view: &StoreView, field: &str) -> Result<Revision, Error> {
        let time = match self {
            Self::Revision(revision) => return Ok(revision),
            Self::Time(time) => time,
        };
        let past = view.past();
        match past.revision_at(time).map_err(|error| failed(field, error))? {
            Some(revision) => Ok(revision),
            None if past.oldest() == 0 => Ok(0),
            None => Err(Error::compacted(
                field,
                format!(
                    "the state at that time is no longer kept: the oldest that can be read is {}",
                    past.oldest()
                ),
            )),
        }
    }
}

/// A revision number, or a time as text.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(untagged)]
pub(crate) enum PointText {
    Number(Revision),
    Text(String),
}

impl PointText {
    pub(crate) fn point(self, field: &str) -> Result<Point, Error> {
        match self {
            Self::Number(revision) => Ok(Point::Revision(revision)),
            Self::Text(text) => Point::parse(&text, field),
        }
    }
}

/// Converts an error from reading the store's history into an error response that tells the client what to do.
pub(crate) fn failed(field: &str, error: HistoryReadError) -> Error {
    match error {
        HistoryReadError::Compacted { .. } => Error::compacted(field, error.to_string()),
        HistoryReadError::Newer { .. } => Error::invalid_field(TITLE, field, error.to_string()),
        HistoryReadError::Damaged { .. } => {
            tracing::error!(error = %ErrorChain(&error), "the history cannot be read");
            Error::internal(TITLE)
        }
    }
}

/// Parses the query parameter `field` as a revision or a time. Returns `None` if it is absent.
pub(crate) fn parameter(call: &RequestContext, field: &str) -> Result<Option<Point>, Error> {
    match call.query.first(field) {
        "" => Ok(None),
        text => Point::parse(text, field).map(Some),
    }
}

/// The revision at which a resource or list is requested; `None` for the newest.
pub(crate) fn asked(call: &RequestContext, kind: Kind, overview: bool) -> Result<Option<Point>, Error> {
    let point = parameter(call, "revision")?;
    if point.is_none() {
        return Ok(None);
    }
    if overview {
        return Err(Error::invalid_field(
            TITLE,
            "revision",
            "an overview shows what is observed now: ask without _overview",
        ));
    }
    require_history(call, call.query.first("history"))?;
    call.require_kept(kind, "revision")?;
    Ok(point)
}

/// Rejects the request if the history id `asked` differs from the store's history id.
pub(crate) fn require_history(call: &RequestContext, asked: &str) -> Result<(), Error> {
    let ours = call.catalog.durable.history_id();
    if asked.is_empty() || asked == ours.to_string() {
        return Ok(());
    }
    let reason = format!("this control plane is at history {ours}, and cannot use revisions of another history");
    Err(Error::invalid_field(TITLE, "history", reason))
}

/// Runs `work` on a blocking thread. Fails if too many other requests are reading history already.
pub(crate) async fn read_blocking<T, F>(call: &RequestContext, work: F) -> Result<T, Error>
where
    T: Send + 'static,
    F: FnOnce(&StoreView) -> Result<T, Error> + Send + 'static,
{
    let place = call.history_permit().ok_or_else(Error::too_many_history_readers)?;
    let view = call.catalog.durable.clone();
    let done = tokio::task::spawn_blocking(move || {
        let _place = place;
        work(&view)
    });
    done.await.map_err(|error| {
        tracing::error!(error = %ErrorChain(&error), "the thread that reads the history failed");
        Error::internal(TITLE)
    })?
}

/// The resources that a history or rollback request selects, by kind, mesh and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Selection {
    kind: Option<Kind>,
    mesh: String,
    name: String,
    /// The kinds whose changes the caller is allowed to see.
    kinds: Vec<Kind>,
}

impl Selection {
    /// Builds the selection for a request. An empty `kind`, `mesh` or `name` matches everything. A `mesh` selects the resources in that
    /// mesh and the Mesh resource itself.
    ///
    /// # Errors
    /// The kind is unknown or has no history, or the caller may not read it.
    pub(crate) fn of(call: &RequestContext, kind: &str, mesh: &str, name: &str) -> Result<Self, Error> {
        let kind = match kind {
            "" => None,
            text => {
                let known = text.parse::<Kind>().ok().filter(|kind| !kind.descriptor().internal);
                let kind = known.ok_or_else(|| Error::invalid_field(TITLE, "type", format!("there is no type {text:?}")))?;
                call.require_read(kind)?;
                call.require_kept(kind, "type")?;
                Some(kind)
            }
        };
        if kind.is_none() && !name.is_empty() {
            return Err(Error::invalid_field(TITLE, "name", "goes together with type"));
        }
        let is_admin = call.is_admin();
        let visible = |kind: &Kind| {
            let descriptor = kind.descriptor();
            let kept = call.catalog.role.tier(*kind) == StorageTier::Durable;
            kept && !descriptor.internal && (is_admin || !descriptor.admin_only)
        };
        Ok(Self {
            kind,
            mesh: mesh.to_owned(),
            name: name.to_owned(),
            kinds: ALL.iter().copied().filter(visible).collect(),
        })
    }

    pub(crate) fn has(&self, key: &ResourceKey) -> bool {
        let in_mesh = || key.mesh() == self.mesh || (key.kind() == Kind::Mesh && key.name() == self.mesh);
        self.kind.is_none_or(|kind| kind == key.kind())
            && (self.name.is_empty() || key.name() == self.name)
            && (self.mesh.is_empty() || in_mesh())
            && self.kinds.contains(&key.kind())
    }

    /// Returns the key of the selected resource, if the selection can match only a single resource.
    pub(crate) fn key(&self) -> Option<ResourceKey> {
        let kind = self.kind.filter(|_| !self.name.is_empty())?;
        ResourceKey::new(kind, &self.mesh, &self.name).ok()
    }

    /// Whether the selection has no filter by kind or mesh.
    pub(crate) fn is_everything(&self) -> bool {
        self.kind.is_none() && self.mesh.is_empty()
    }
}
