//! The allow and deny lists of MeshTrafficPermissions, and how their entries match a call.

use percent_encoding::percent_decode_str;
use ursa_model::{
    Kind, Kri,
    kind::mesh_traffic_permission::{PermissionConf, PermissionMatch, RequestPathMatch, SpiffeIdMatch, SpiffeIdMatchType},
};

use super::AccessDecision;
use crate::{InboundRules, ParsedPolicy, ProxyPolicies, identity::WorkloadNames, typed};

/// The entries of one list of one rule. Neither the list nor an entry is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermissionList {
    pub policy: Kri,
    pub matches: Vec<PermissionMatch>,
}

/// An entry of a list, with its permission.
pub type PermissionEntry<'a> = (&'a Kri, &'a PermissionMatch);

/// The lists of some permissions, in rising precedence. Any `deny` wins over every `allow`, and a caller without an `allow` is denied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PermissionLists {
    pub deny: Vec<PermissionList>,
    /// Each rule's `allow` list, followed by its `allowWithShadowDeny` list.
    pub allow: Vec<PermissionList>,
    /// The `allowWithShadowDeny` lists alone. Their callers get in, and are reported as denied.
    pub shadow_deny: Vec<PermissionList>,
    /// The `allowWithShadowDeny` lists of audits. They end `allow`, and their callers are reported only if no earlier list allows them.
    pub audit: Vec<PermissionList>,
}

/// A call, as far as it is known. Its method never is.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccessCall<'a> {
    /// The caller's SPIFFE ID. It is empty for a caller without a certificate.
    pub id: &'a str,
    /// The workload in the caller's certificate. Without one, the caller counts as every workload with its ID.
    pub workload: Option<&'a WorkloadNames>,
    /// The server name that the caller asks for.
    pub sni: &'a str,
    /// The normalized path of the request, without its query.
    pub path: Option<&'a str>,
}

/// How many requests of a call an entry matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryCoverage {
    None,
    Some,
    All,
}

impl<'a> AccessCall<'a> {
    /// Returns all requests of one caller.
    pub fn new(id: &'a str, workload: Option<&'a WorkloadNames>, sni: &'a str) -> Self {
        Self {
            id,
            workload,
            sni,
            path: None,
        }
    }

    /// Whether an entry's conditions on the caller hold, whatever it says about requests.
    pub fn is_caller_of(self, entry: &PermissionMatch) -> bool {
        let has_id = entry.spiffe_id.as_ref().is_none_or(|expected| expected.matches(self.id));
        let is_workload = self
            .workload
            .zip(entry.workload.as_ref())
            .is_none_or(|(own, expected)| own.include(expected));
        !entry.is_empty() && has_id && is_workload && entry.sni.as_ref().is_none_or(|expected| expected.value == self.sni)
    }

    /// Compares the call with an entry. One that `denies` also matches the other spellings of its path.
    pub fn coverage(self, entry: &PermissionMatch, denies: bool) -> EntryCoverage {
        let covers = |mut expected: RequestPathMatch, path: &str| {
            if !denies {
                return expected.covers(&percent_decode_str(path).decode_utf8_lossy());
            }
            expected.value = expected.value.trim_end_matches('/').to_ascii_lowercase();
            let segments = path.split('/').map(|segment| segment.split(';').next().unwrap_or_default());
            let path = Vec::from_iter(segments).join("/");
            let path = percent_decode_str(&path).decode_utf8_lossy();
            expected.covers(&path.trim_end_matches('/').to_ascii_lowercase())
        };
        if !self.is_caller_of(entry) {
            return EntryCoverage::None;
        }
        match entry.request_path().map(|expected| self.path.map(|path| covers(expected, path))) {
            Some(Some(false)) => EntryCoverage::None,
            Some(None) => EntryCoverage::Some,
            _ if entry.method.is_some() => EntryCoverage::Some,
            _ => EntryCoverage::All,
        }
    }
}

fn entries(lists: &[PermissionList]) -> impl Iterator<Item = PermissionEntry<'_>> {
    lists
        .iter()
        .flat_map(|list| list.matches.iter().map(move |entry| (&list.policy, entry)))
}

/// Keeps the entries for which `keep` is true, and the lists that still have one.
fn retain(lists: &mut Vec<PermissionList>, keep: impl Fn(&PermissionMatch) -> bool) {
    lists.iter_mut().for_each(|list| list.matches.retain(&keep));
    lists.retain(|list| !list.matches.is_empty());
}

impl PermissionLists {
    /// Reads the permissions of a proxy's inbound or listener.
    pub fn at(matched: &ProxyPolicies, section: &str) -> Self {
        let rules = super::rules(matched, section, Kind::MeshTrafficPermission).into_iter();
        let rules = rules.flat_map(InboundRules::iter);
        Self::read(rules.filter_map(|rule| Some((rule.origin.policy.clone(), rule.conf()?, rule.is_audit))))
    }

    /// Reads one permission, whatever it selects.
    pub fn of_policy(policy: &ParsedPolicy) -> Self {
        let confs = policy.rules.iter().filter_map(|rule| typed::read(&rule.conf));
        Self::read(confs.map(|conf| (policy.kri(), conf, policy.is_audit())))
    }

    /// Reads only the `deny` lists of one permission, which is quick beside a long `allow` list.
    pub fn denials_of_policy(policy: &ParsedPolicy) -> Self {
        let lists = policy.rules.iter().filter_map(|rule| typed::read(rule.conf.get("deny")?));
        Self::read(lists.map(|deny| {
            (
                policy.kri(),
                PermissionConf {
                    deny,
                    ..PermissionConf::default()
                },
                false,
            )
        }))
    }

    /// Reads rules, each with its policy and whether that is an audit.
    fn read(rules: impl Iterator<Item = (Kri, PermissionConf, bool)>) -> Self {
        let mut all = Self::default();
        for (policy, mut conf, is_audit) in rules {
            let add = |lists: &mut Vec<PermissionList>, mut matches: Vec<PermissionMatch>| {
                // An empty entry matches nobody. Validation refuses it, and Envoy would reject its predicate.
                matches.retain(|entry| !entry.is_empty());
                let policy = policy.clone();
                lists.extend((!matches.is_empty()).then_some(PermissionList { policy, matches }));
            };
            if is_audit {
                add(&mut all.audit, std::mem::take(&mut conf.allow_with_shadow_deny));
            }
            add(&mut all.deny, conf.deny);
            add(&mut all.allow, [conf.allow, conf.allow_with_shadow_deny.clone()].concat());
            add(&mut all.shadow_deny, conf.allow_with_shadow_deny);
        }
        all.allow.extend_from_slice(&all.audit);
        all
    }

    /// Returns the lists that apply once the audits have ended.
    #[must_use]
    pub fn after_audit(&self) -> Self {
        let mut all = self.clone();
        all.allow.retain(|list| !self.audit.contains(list));
        all.audit.clear();
        all
    }

    /// Yields the entries that deny.
    pub fn denials(&self) -> impl Iterator<Item = PermissionEntry<'_>> {
        entries(&self.deny)
    }

    /// Yields the entries that allow.
    pub fn allowances(&self) -> impl Iterator<Item = PermissionEntry<'_>> {
        entries(&self.allow)
    }

    /// Yields the permissions that deny all requests of a call.
    pub fn denying<'s>(&'s self, call: AccessCall<'s>) -> impl Iterator<Item = &'s Kri> {
        let denials = self.denials();
        denials.filter_map(move |(policy, entry)| (call.coverage(entry, true) == EntryCoverage::All).then_some(policy))
    }

    /// Whether a `deny` entry names callers. Only a port with a certificate can apply it.
    pub fn deny_callers(&self) -> bool {
        self.denials().any(|(_, entry)| entry.names_callers())
    }

    /// Whether the lists restrict who may call. A denial of requests alone works without a certificate.
    pub fn need_identity(&self) -> bool {
        !self.allow.is_empty() || self.deny_callers()
    }

    pub(super) fn name_paths(&self) -> bool {
        let mut all = self.denials().chain(self.allowances());
        all.any(|(_, entry)| entry.path.is_some() || entry.grpc.is_some())
    }

    /// Drops the entries for other server names, at a filter chain that serves only `sni`.
    pub fn keep_sni(&mut self, sni: &str) {
        for lists in [&mut self.deny, &mut self.allow, &mut self.shadow_deny, &mut self.audit] {
            retain(lists, |entry| entry.sni.as_ref().is_none_or(|asked| asked.value == sni));
        }
    }

    /// Returns the `deny` entries that name no caller. They apply to callers without a certificate too.
    #[must_use]
    pub fn denials_of_everybody(&self) -> Self {
        let mut deny = self.deny.clone();
        retain(&mut deny, |entry| !entry.names_callers());
        Self { deny, ..Self::default() }
    }

    pub(super) fn without_requests(&self) -> Self {
        let mut all = self.clone();
        for lists in [&mut all.allow, &mut all.shadow_deny, &mut all.audit] {
            retain(lists, |entry| !entry.names_requests());
        }
        for entry in all.deny.iter_mut().flat_map(|list| &mut list.matches) {
            (entry.method, entry.path, entry.grpc) = (None, None, None);
            if entry.is_empty() {
                entry.spiffe_id = Some(SpiffeIdMatch {
                    kind: SpiffeIdMatchType::Prefix,
                    value: "spiffe://".into(),
                });
            }
        }
        all
    }

    pub(super) fn decide(&self, call: AccessCall<'_>, needs_no_allow: bool) -> AccessDecision {
        if let Some(policy) = self.denying(call).next() {
            return AccessDecision::Denied(policy.clone());
        }
        let partly = |lists: &[PermissionList], denies: bool| {
            let some = entries(lists).filter(|(_, entry)| call.coverage(entry, denies) == EntryCoverage::Some);
            Vec::from_iter(some.map(|(policy, entry)| (policy.clone(), entry.clone())))
        };
        let denied = partly(&self.deny, true);
        let allowing = self
            .allowances()
            .find(|(_, entry)| call.coverage(entry, false) == EntryCoverage::All);
        let is_allowed = needs_no_allow || allowing.is_some();
        let allowed = if is_allowed { Vec::new() } else { partly(&self.allow, false) };
        match is_allowed {
            true if denied.is_empty() => AccessDecision::Allowed(allowing.map(|(policy, _)| policy.clone())),
            false if allowed.is_empty() => AccessDecision::NotAllowed,
            _ => AccessDecision::Depends { allowed, denied },
        }
    }
}

impl<'a> FromIterator<&'a Self> for PermissionLists {
    fn from_iter<I: IntoIterator<Item = &'a Self>>(parts: I) -> Self {
        let mut all = Self::default();
        for part in parts {
            all.deny.extend_from_slice(&part.deny);
            all.allow.extend_from_slice(&part.allow);
            all.shadow_deny.extend_from_slice(&part.shadow_deny);
            all.audit.extend_from_slice(&part.audit);
        }
        all
    }
}
