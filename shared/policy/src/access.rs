//! Decides who gets into a port. Envoy's RBAC is built from [`PortAccess`], and every command that explains or predicts a call asks it.
//!
//! Invariant: no other module interprets the lists of a MeshTrafficPermission or the mode of a MeshTLS (`chaos-tests/fences`).
//! Source: Kuma, `pkg/plugins/policies/{meshtrafficpermission,meshtls}`. Unlike in Kuma, a port without a certificate does not ignore its
//! permissions ([`AcceptedCallers::Nobody`]).

use std::collections::BTreeSet;

use ursa_model::{
    Kind, Kri,
    kind::{
        dataplane::Dataplane,
        mesh_tls::{MtlsMode, TlsConf},
        mesh_traffic_permission::PermissionMatch,
    },
    scrapes::AnnotatedScrapes,
    service_labels::is_pod,
};

pub use self::lists::{AccessCall, EntryCoverage, PermissionEntry, PermissionList, PermissionLists};
pub use self::routed::RoutedDenial;
use crate::{InboundRule, InboundRules, ParsedPolicy, ParsedResource, ProxyPolicies};

mod lists;
pub(crate) mod routed;
#[cfg(test)]
mod tests;

/// Whether a proxy has the certificate that it needs to tell its callers apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyCertificate {
    Present,
    /// The proxy has no certificate, although its mesh [uses identities](crate::identity::are_used).
    Missing,
    /// The mesh uses no identities.
    NotUsed,
}

impl ProxyCertificate {
    /// Returns the state of a proxy that has no certificate.
    pub fn absent(mesh_uses_identities: bool) -> Self {
        if mesh_uses_identities { Self::Missing } else { Self::NotUsed }
    }
}

/// The connections that a port accepts, before its permissions decide about each call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AcceptedCallers {
    /// Only mutual TLS.
    Certified,
    /// Mutual TLS and plain text: the mode `Permissive`.
    CertifiedOrPlainText,
    /// Only plain text, because the port has no certificate.
    PlainText,
    /// None. A permission restricts the port's callers, and the port lacks the certificate to check them.
    #[default]
    Nobody,
}

impl AcceptedCallers {
    /// Returns what the inbound `section` of a proxy accepts. `matched` has the proxy's policies.
    pub fn at(matched: &ProxyPolicies, section: &str, certificate: ProxyCertificate) -> Self {
        let is_permissive = permissive(matched, section) == Some(true);
        match certificate {
            ProxyCertificate::Present if is_permissive => Self::CertifiedOrPlainText,
            ProxyCertificate::Present => Self::Certified,
            ProxyCertificate::Missing if !is_permissive && PermissionLists::at(matched, section).need_identity() => Self::Nobody,
            ProxyCertificate::Missing | ProxyCertificate::NotUsed => Self::PlainText,
        }
    }

    /// Whether a caller without a certificate can connect.
    pub fn include_plain_text(self) -> bool {
        matches!(self, Self::CertifiedOrPlainText | Self::PlainText)
    }

    /// Whether a caller can connect with its certificate, so that the permissions see its identity.
    pub fn include_certified(self) -> bool {
        matches!(self, Self::Certified | Self::CertifiedOrPlainText)
    }
}

/// Whether the ports of a proxy that have no inbound accept connections. They do only while that cannot bypass the protection of an inbound.
///
/// A Pod with a certificate also needs a `Permissive` MeshTLS that names no section. A machine does not, as in Kuma: it would lose SSH.
pub fn are_other_ports_open(matched: &ProxyPolicies, proxy: &ParsedResource<Dataplane>, certificate: ProxyCertificate) -> bool {
    let is_open = |section: &String| AcceptedCallers::at(matched, section, certificate).include_plain_text();
    let is_meant = || !is_pod(&proxy.resource) || matched.tls_of_all_ports.for_all().and_then(is_permissive) == Some(true);
    match certificate {
        ProxyCertificate::Present => are_services_permissive(matched, proxy) && is_meant(),
        ProxyCertificate::Missing | ProxyCertificate::NotUsed => matched.inbound.keys().all(is_open),
    }
}

/// Whether a guard of requests closes a Pod's port without a Service. Such a port cannot name its protocol, so the guard cannot run there.
pub fn do_guards_close_unlisted(matched: &ProxyPolicies, proxy: &ParsedResource<Dataplane>, section: &str) -> bool {
    permissive(matched, section) != Some(true) || !are_services_permissive(matched, proxy)
}

/// Whether an inbound accepts plain text in a zone of 0.7, but not here. That release opened a Pod's ports without a Service if all ports with
/// one were `Permissive`.
pub fn is_permissive_only_in_0_7(matched: &ProxyPolicies, proxy: &ParsedResource<Dataplane>, section: &str) -> bool {
    permissive(matched, section).is_none() && is_unlisted(proxy, section) && are_services_permissive(matched, proxy)
}

fn rules<'a>(matched: &'a ProxyPolicies, section: &str, kind: Kind) -> Option<&'a InboundRules> {
    matched.inbound.get(section)?.get(&kind).map(|rules| &**rules)
}

fn is_permissive(conf: TlsConf) -> Option<bool> {
    Some(conf.mode? == MtlsMode::Permissive)
}

fn permissive(matched: &ProxyPolicies, section: &str) -> Option<bool> {
    is_permissive(rules(matched, section, Kind::MeshTLS)?.for_all()?)
}

/// Whether the MeshTLS rules for which `counts` is true make an inbound `Permissive`.
pub fn is_permissive_by(matched: &ProxyPolicies, section: &str, counts: impl Fn(&InboundRule) -> bool) -> bool {
    let counted = rules(matched, section, Kind::MeshTLS).into_iter().flat_map(InboundRules::iter);
    counted
        .filter(|rule| counts(rule))
        .filter_map(|rule| is_permissive(rule.conf()?))
        .last()
        == Some(true)
}

/// Returns the paths that the annotations of a Pod open for scrapes, each with the section name of its inbound.
pub(crate) fn scraped_paths(proxy: &ParsedResource<Dataplane>) -> Vec<(String, String)> {
    let scrapes = AnnotatedScrapes::of(&proxy.resource);
    let inbounds = proxy.spec.networking.inbound.iter().filter(|_| scrapes.pass);
    Vec::from_iter(inbounds.flat_map(|inbound| scrapes.paths(inbound.port).map(|path| (inbound.section(), path.to_owned()))))
}

/// Returns the paths at which an inbound lets GET requests in without a certificate, even if its mode is `Strict`. Of the MeshTLS rules, only
/// those count for which `counts` is true.
pub fn plain_text_paths(matched: &ProxyPolicies, section: &str, counts: impl Fn(&InboundRule) -> bool) -> BTreeSet<String> {
    let counted = rules(matched, section, Kind::MeshTLS).into_iter().flat_map(InboundRules::iter);
    let listing = counted.filter(|rule| rule.conf.get("plainTextPaths").is_some() && counts(rule));
    let scraped = matched.scraped_paths.iter().filter(|(own, _)| own == section);
    let of_policies = listing
        .filter_map(InboundRule::conf::<TlsConf>)
        .flat_map(|conf| conf.plain_text_paths);
    of_policies.chain(scraped.map(|(_, path)| path.clone())).collect()
}

/// Whether a MeshTLS sets the mode `Permissive`, or `None` if it sets no mode. Another policy can override it.
pub fn sets_permissive(policy: &ParsedPolicy) -> Option<bool> {
    let mut rules = policy.rules.iter().rev();
    rules.find_map(|rule| is_permissive(crate::typed::read(&rule.conf)?))
}

fn is_unlisted(proxy: &ParsedResource<Dataplane>, section: &str) -> bool {
    let mut inbounds = proxy.spec.networking.inbound.iter();
    is_pod(&proxy.resource) && inbounds.any(|inbound| inbound.is_ignored() && inbound.section() == section)
}

fn are_services_permissive(matched: &ProxyPolicies, proxy: &ParsedResource<Dataplane>) -> bool {
    let mut sections = matched.inbound.keys();
    sections.all(|section| permissive(matched, section) == Some(true) || is_unlisted(proxy, section))
}

/// The access to one inbound or listener: the connections that it accepts, and the permissions that decide about their calls.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PortAccess {
    pub accepts: AcceptedCallers,
    /// Whether the proxy reads the port's requests.
    pub is_http: bool,
    /// The permissions as they are written.
    pub lists: PermissionLists,
    /// The [`plain_text_paths`] of the port.
    pub plain_text_paths: BTreeSet<String>,
}

/// What a port does with a call.
#[derive(Clone, Debug, PartialEq)]
pub enum AccessDecision {
    /// The port accepts no connection, because it lacks its certificate.
    Closed,
    /// The port accepts only mutual TLS, and the caller has no certificate.
    NeedsCertificate,
    /// The caller has no certificate, so only its GET requests get in. The path is one of the port's [`plain_text_paths`].
    PlainTextPath,
    /// A `deny` entry of this permission matches.
    Denied(Kri),
    /// No `allow` entry matches.
    NotAllowed,
    /// The call gets in, by this permission. A caller in plain text needs none.
    Allowed(Option<Kri>),
    /// The result depends on a method or a path that the question leaves open. Each entry has its permission.
    Depends {
        /// The entries that allow some requests. Empty if all requests are allowed but the denied ones.
        allowed: Vec<(Kri, PermissionMatch)>,
        denied: Vec<(Kri, PermissionMatch)>,
    },
}

impl AccessDecision {
    /// Whether at least some requests of the call get in.
    pub fn lets_some_in(&self) -> bool {
        matches!(self, Self::Allowed(_) | Self::PlainTextPath | Self::Depends { .. })
    }
}

impl PortAccess {
    /// Reads the permissions of the inbound or listener `section`.
    pub fn new(matched: &ProxyPolicies, section: &str, accepts: AcceptedCallers, is_http: bool) -> Self {
        let lists = PermissionLists::at(matched, section);
        let plain_text_paths = plain_text_paths(matched, section, |_| true);
        Self {
            accepts,
            is_http,
            lists,
            plain_text_paths,
        }
    }

    /// Whether a call gets in only because of an audit, so that the lock would refuse it.
    pub fn is_only_audited(&self, call: AccessCall<'_>) -> bool {
        let locked = || Self {
            lists: self.lists.after_audit(),
            ..self.clone()
        };
        !self.lists.audit.is_empty() && self.decide(call).lets_some_in() && !locked().decide(call).lets_some_in()
    }

    /// Returns the lists that decide about callers with a certificate. A TCP port cannot see requests. There, an entry with a method or a
    /// path allows nothing, or denies every connection of its callers.
    pub fn for_certified(&self) -> PermissionLists {
        match self.is_http {
            true => self.lists.clone(),
            false => self.lists.without_requests(),
        }
    }

    /// Returns the lists that decide about callers in plain text: the `deny` entries that name no caller. A TCP port cannot apply them, so
    /// it refuses every connection if there are any.
    pub fn for_plain_text(&self) -> PermissionLists {
        match self.accepts.include_plain_text() {
            true => self.lists.denials_of_everybody(),
            false => PermissionLists::default(),
        }
    }

    /// Decides about a call.
    pub fn decide(&self, call: AccessCall<'_>) -> AccessDecision {
        if self.accepts == AcceptedCallers::Nobody {
            return AccessDecision::Closed;
        }
        if !call.id.is_empty() && self.accepts.include_certified() {
            return self.for_certified().decide(call, false);
        }
        if !self.accepts.include_plain_text() {
            if !call.path.is_some_and(|path| self.plain_text_paths.contains(path)) {
                return AccessDecision::NeedsCertificate;
            }
            return match self.lists.denials_of_everybody().decide(call, true) {
                denied @ AccessDecision::Denied(_) => denied,
                _ => AccessDecision::PlainTextPath,
            };
        }
        let lists = self.for_plain_text();
        match lists.deny.first() {
            Some(first) if !self.is_http => AccessDecision::Denied(first.policy.clone()),
            _ => lists.decide(call, true),
        }
    }

    /// Whether the proxy normalizes the paths of requests for the permissions, and refuses those that servers read in different ways.
    pub fn reads_paths(&self) -> bool {
        let certified = self.accepts.include_certified() && self.lists.name_paths();
        self.is_http && (certified || self.for_plain_text().name_paths())
    }
}
