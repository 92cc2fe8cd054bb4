//! Translates the rules of an HTTPRoute, GRPCRoute or TLSRoute into those of a MeshHTTPRoute or MeshTCPRoute.
//! Invariant: an invalid rule keeps its matches and answers 500. If it were left out, another rule would serve its requests without its filters.
//! Source: Gateway API, `HTTPRouteFilter.type` in `apis/v1/httproute_types.go`, and `RouteConditionPartiallyInvalid` in `shared_types.go`.

use serde::Serialize;
use serde_json::{Value, json};
use ursa_model::{
    Kind, Labels,
    duration::GoDuration,
    kind::{
        common::{TargetKind, TargetRef},
        mesh_http_route::{self as model, MeshHTTPRoute, UNRESOLVED},
    },
    labels,
};

use super::{ConditionFailure, KUMA, Referrer, filters, matches, services::Services};
use crate::gateway_api::{
    Reference,
    route::{Actions, BackendRef, RouteSpec, Rule, Timeouts},
};

pub(crate) const HTTP_ROUTE: &str = "HTTPRoute";
pub(crate) const GRPC_ROUTE: &str = "GRPCRoute";
const TLS_ROUTE: &str = "TLSRoute";
/// The reason of a condition for a value that Ursa does not support.
pub(crate) const UNSUPPORTED: &str = "UnsupportedValue";
/// Maximum length, in characters, of the error text for one rule in a condition's message. A route has at most 16 rules, and the whole
/// message is limited to 32,768 characters.
const MAX_PROBLEM: usize = 500;

/// The kind of parent that a route is attached to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParentKind {
    Service,
    Gateway,
}

/// Why a rule is invalid. The text is for the route's status.
#[derive(Debug, thiserror::Error)]
pub(super) enum Invalid {
    #[error("{0}")]
    Unreadable(String),
    #[error("a filter of type {0} is not supported")]
    Filter(String),
    #[error("a backendRef may have one RequestHeaderModifier and one ResponseHeaderModifier: put its filter {0} into the rule")]
    BackendFilter(String),
    /// The violations that a mesh route with this rule would have.
    #[error("{0}")]
    Refused(String),
}

/// A rule in the form of a mesh route, before validation.
#[derive(Serialize)]
struct Draft<'a> {
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    matches: &'a [matches::Draft],
    default: DraftActions,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DraftActions {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    filters: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    backend_refs: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_timeout: Option<GoDuration>,
}

/// The translated rules of a route, and the data needed to write the route's status.
pub(crate) struct Rules {
    /// The translated rules. All of them are valid. Those of a TLSRoute have only backends.
    pub(crate) rules: Vec<model::HttpRouteRule>,
    /// The first reference that does not resolve.
    pub(crate) resolved: Result<(), ConditionFailure>,
    /// One sentence for each invalid rule.
    problems: Vec<String>,
    /// Text for the route's status that lists the fields that have no effect.
    notes: String,
    is_tls: bool,
    parent: ParentKind,
}

impl Rules {
    /// Translates the rules in the `spec` of a route of this `kind`.
    ///
    /// `backend` resolves a reference. A reference that does not resolve stays in its rule, and its share of the requests fails.
    pub(crate) fn read(
        kind: &str,
        spec: &RouteSpec,
        parent: ParentKind,
        mut backend: impl FnMut(&Reference) -> Result<model::BackendRef, ConditionFailure>,
    ) -> Self {
        let mut all = Self {
            rules: Vec::new(),
            resolved: Ok(()),
            problems: Vec::new(),
            notes: without_effect(spec),
            is_tls: kind == TLS_ROUTE,
            parent,
        };
        let every_request = Rule::default();
        for (index, given) in spec.rules.0.iter().enumerate() {
            let drafts = match all.is_tls {
                true => Vec::new(),
                false => matches::translate_all(&given.read.as_ref().unwrap_or(&every_request).matches, kind == GRPC_ROUTE),
            };
            let unreadable = |why: &String| Invalid::Unreadable(why.clone());
            let checked = given.read.as_ref().map_err(unreadable).and_then(|given| {
                let default = all.actions(given.actions.read.as_ref().map_err(unreadable)?, &mut backend)?;
                matches::unreadable(&given.matches).map_or(Ok(()), |why| Err(Invalid::Unreadable(why)))?;
                all.validate(&Draft { matches: &drafts, default })
            });
            let rule = checked.unwrap_or_else(|problem| {
                let problem: String = problem.to_string().chars().take(MAX_PROBLEM).collect();
                all.problems.push(format!("spec.rules[{index}]: {problem}"));
                model::HttpRouteRule {
                    matches: drafts.iter().flat_map(matches::widen).collect(),
                    default: failure(UNSUPPORTED, "500"),
                }
            });
            all.rules.push(rule);
        }
        if all.is_tls && all.rules.len() > 1 {
            all.rules.truncate(1);
            all.fail_all("a TLSRoute must have one rule".into());
        }
        all
    }

    /// Makes every rule answer with an error, because the route as a whole is invalid.
    pub(crate) fn fail_all(&mut self, problem: String) {
        self.rules.iter_mut().for_each(|rule| rule.default = failure(UNSUPPORTED, "500"));
        self.problems = vec![problem; self.rules.len().max(1)];
    }

    /// Returns the message of the condition `Accepted`. A route is accepted unless all of its rules are invalid.
    pub(crate) fn accepted(&self) -> Result<String, ConditionFailure> {
        if self.problems.is_empty() || self.problems.len() < self.rules.len() {
            return Ok(self.notes.clone());
        }
        let mut problems = self.problems.clone();
        problems.dedup();
        let effect = if self.is_tls {
            "The route's connections are closed"
        } else {
            "The route's requests get status 500"
        };
        Err(ConditionFailure(UNSUPPORTED, format!("{}. {effect}", problems.join("; "))))
    }

    /// Returns the message of the condition `PartiallyInvalid`, if a rule is invalid. The Gateway API prescribes its first words.
    pub(crate) fn partially_invalid(&self) -> Option<String> {
        let problems = (!self.problems.is_empty()).then(|| self.problems.join("; "))?;
        Some(format!(
            "Dropped Rule {problems}. Requests that match a dropped rule get status 500"
        ))
    }

    /// Translates the filters, backends and timeout of a Gateway API rule into the `default` field of a mesh route's rule.
    fn actions(
        &mut self,
        actions: &Actions,
        backend: &mut impl FnMut(&Reference) -> Result<model::BackendRef, ConditionFailure>,
    ) -> Result<DraftActions, Invalid> {
        let mut missing = actions.filters.iter().find_map(filters::unknown_extension);
        let mut refer = |named: &Reference, gets_calls: bool| {
            backend(named).unwrap_or_else(|why| {
                let to = nowhere(why.0, &named.name);
                // If the route is attached to a Service, a missing backend with weight 0 is only a note in the status, not an error.
                // Flagger gives weight 0 to a canary Service that has no Pods, and a Service joins the mesh only when it gets its first
                // Pod.
                if gets_calls || self.parent == ParentKind::Gateway || why.0 != "BackendNotFound" {
                    missing.get_or_insert(why);
                } else if !self.notes.contains(&why.1) {
                    let separator = if self.notes.is_empty() { "" } else { "; " };
                    self.notes = format!("{}{separator}a backend with weight 0 cannot take calls yet: {}", self.notes, why.1);
                }
                to
            })
        };
        let filters: Result<Vec<Value>, Invalid> = actions
            .filters
            .iter()
            .map(|filter| filters::translate(filter, &mut |named| refer(named, true)))
            .collect();
        let weighted = |given: &BackendRef| {
            let backend = model::BackendRef {
                weight: given.weight.unwrap_or(1),
                ..refer(&given.target, given.weight != Some(0))
            };
            filters::add_to_backend(&backend, &given.filters)
        };
        let backend_refs = Vec::from_iter(actions.backend_refs.iter().map(weighted));
        if let Some(why) = missing.filter(|_| self.resolved.is_ok()) {
            self.resolved = Err(why);
        }
        Ok(DraftActions {
            filters: filters?,
            backend_refs: backend_refs.into_iter().collect::<Result<_, _>>()?,
            request_timeout: actions.timeouts.as_ref().and_then(request_timeout),
        })
    }

    /// Validates a single translated rule. Rules are validated separately, so that an invalid rule does not break the other rules.
    fn validate(&self, rule: &Draft<'_>) -> Result<model::HttpRouteRule, Invalid> {
        let kind = if self.is_tls { Kind::MeshTCPRoute } else { Kind::MeshHTTPRoute };
        let target = any_target(match self.parent {
            ParentKind::Service => TargetKind::MeshService,
            ParentKind::Gateway => TargetKind::MeshGateway,
        });
        // Shorten the field paths, so that the message names the fields as the user wrote them.
        let refused = |text: String| Invalid::Refused(text.replace("to[0].rules[0].default.", "").replace("to[0].rules[0].", ""));
        let written = kind.written(&json!({"to": [{"targetRef": target, "rules": [rule]}]}));
        let spec = written.map_err(|found| refused(found.to_string()))?.spec;
        let spec: MeshHTTPRoute = serde_json::from_value(spec).map_err(|error| refused(error.to_string()))?;
        let rule = spec.to.into_iter().flat_map(|to| to.rules).next();
        rule.ok_or_else(|| refused("the rule is empty".into()))
    }
}

/// Builds a target that has these labels.
pub(crate) fn target(kind: TargetKind, labels: &[(&str, &str)]) -> TargetRef {
    TargetRef {
        kind,
        labels: Some(labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()),
        ..TargetRef::default()
    }
}

/// Builds a placeholder target, to validate a part of a policy by itself.
pub(crate) fn any_target(kind: TargetKind) -> TargetRef {
    target(kind, &[("a", "b")])
}

/// Builds a backend with the default weight, for any port.
pub(crate) fn backend(kind: TargetKind, labels: Option<Labels>) -> model::BackendRef {
    model::BackendRef {
        kind,
        labels,
        section_name: None,
        port: None,
        weight: 1,
    }
}

/// Builds the actions of a rule that fails every request that it matches.
pub(super) fn failure(reason: &str, status: &str) -> model::HttpRouteConf {
    model::HttpRouteConf {
        backend_refs: Some(vec![nowhere(reason, status).into()]),
        ..model::HttpRouteConf::default()
    }
}

/// Returns the shorter of a rule's `request` and `backendRequest` timeouts. The route has no retries, so both timeouts cover the same
/// period. Zero means no limit.
fn request_timeout(timeouts: &Timeouts) -> Option<GoDuration> {
    let given = timeouts.request.into_iter().chain(timeouts.backend_request);
    given.min_by_key(|timeout| (timeout.0.is_zero(), timeout.0))
}

/// Finds the backends of a route in the mesh.
pub(crate) struct Reader<'a> {
    pub(crate) route: Referrer<'a>,
    pub(crate) services: &'a Services<'a>,
}

impl Reader<'_> {
    /// Resolves a Service, MeshService or MeshMultiZoneService into a backend of a MeshHTTPRoute.
    pub(crate) fn backend(&self, named: &Reference) -> Result<model::BackendRef, ConditionFailure> {
        if named.is(KUMA, Kind::MeshMultiZoneService.name()) {
            return self.services.multi_zone(named, None);
        }
        let namespace = named.namespace.as_deref().unwrap_or(self.route.namespace);
        let called = format!("{} {namespace}/{}", named.kind.as_deref().unwrap_or("Service"), named.name);
        let is_known = named.group.as_deref().unwrap_or_default().is_empty() && named.is_service() || named.is(KUMA, "MeshService");
        if !is_known {
            return Err(ConditionFailure(
                "InvalidKind",
                format!("{called} is neither a Service nor a MeshService"),
            ));
        }
        self.route.may_refer(named, "Service")?;
        let not_found = |why: String| ConditionFailure("BackendNotFound", format!("{called} {why}"));
        let service = self.services.find(namespace, named);
        let service =
            service.ok_or_else(|| not_found("is not in the mesh: it does not exist, or no Pod behind it has a sidecar".into()))?;
        let mut to = backend(TargetKind::MeshService, Some(service.labels()));
        if let Some(port) = named.port {
            let section = service.sections(Some(port), None).pop();
            to.section_name = Some(section.ok_or_else(|| not_found(format!("has no port {port}")))?);
        }
        Ok(to)
    }
}

/// Builds a placeholder for a backend that does not resolve, with the reason.
fn nowhere(reason: &str, name: &str) -> model::BackendRef {
    let name = if labels::is_label_value(name) { name } else { "unknown" };
    let labels = [(labels::DISPLAY_NAME.into(), name.into()), (UNRESOLVED.into(), reason.into())];
    backend(TargetKind::MeshService, Some(labels.into()))
}

/// Returns a status message that lists the fields of a route's rules that are ignored, because a MeshHTTPRoute cannot express them.
fn without_effect(spec: &RouteSpec) -> String {
    let any = |has: fn(&Actions) -> bool| spec.rules.readable().any(|rule| rule.actions.read.as_ref().is_ok_and(has));
    let fields = [
        (any(|rule| rule.retry.is_some()), "retry", "a MeshRetry"),
        (
            any(|rule| rule.session_persistence.is_some()),
            "sessionPersistence",
            "a MeshLoadBalancingStrategy",
        ),
    ];
    let texts: Vec<String> = fields
        .into_iter()
        .filter(|(is_set, ..)| *is_set)
        .map(|(_, field, instead)| format!("{field} has no effect here, write {instead}"))
        .collect();
    texts.join("; ")
}
