//! The table of resource kinds. To add a kind, add a file in `kind/` and a row in [`kinds!`] below.
//!
//! The values of a row come from Kuma's generated descriptors (`zz_generated.resource.go` beside each kind's schema). The storage tiers are specific to Ursa.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    read::{self, ParsedSpec},
    schema,
    validate::FieldViolations,
};

pub mod access_role;
pub mod ca_rotation;
pub mod caller;
pub mod common;
pub mod config;
pub mod dataplane;
pub mod dataplane_insight;
pub mod enrolment;
pub mod external_auth;
pub mod function;
pub mod hostname_generator;
mod literal;
pub mod mesh;
pub mod mesh_access_log;
pub mod mesh_circuit_breaker;
pub mod mesh_external_service;
pub mod mesh_fault_injection;
pub mod mesh_gateway;
pub mod mesh_global_rate_limit;
pub mod mesh_health_check;
pub mod mesh_http_route;
pub mod mesh_identity;
pub mod mesh_jwt;
pub mod mesh_load_balancing_strategy;
pub mod mesh_metric;
pub mod mesh_multi_zone_service;
pub mod mesh_open_telemetry_backend;
pub mod mesh_passthrough;
pub mod mesh_proxy_patch;
pub mod mesh_rate_limit;
pub mod mesh_retry;
pub mod mesh_service;
pub mod mesh_tcp_route;
pub mod mesh_timeout;
pub mod mesh_tls;
pub mod mesh_trace;
pub mod mesh_traffic_permission;
pub mod mesh_trust;
pub mod mesh_zone_address;
pub mod rollout;
pub mod secret;
pub mod signed_ca;
pub mod telemetry;
pub mod workload;
pub mod zone;
pub mod zone_insight;

/// The typed spec of a kind. Deserializing ignores unknown fields, as Kuma does. Serializing gives the canonical JSON that is stored.
pub trait ResourceSpec: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Adds the spec's violations to `out`. Field paths are relative to the spec (`rules[0].default`); the caller adds `spec.`.
    fn validate(&self, out: &mut FieldViolations);

    /// Adds violations that apply only to documents that a user writes. Put new validation rules here, because stored resources and
    /// resources from peers may not satisfy them. `written` is the original document, which shows which fields the user omitted.
    fn validate_written(&self, _written: &Value, _out: &mut FieldViolations) {}

    /// Adds violations that reject a new write, but are ignored when an existing resource is read again, such as from the Kubernetes API.
    /// Use it when dropping the resource would do harm. For example, if a MeshIdentity were dropped, its proxies would use plain text.
    fn validate_new(&self, _out: &mut FieldViolations) {}

    /// Adds warnings for valid fields that have no effect or a surprising one. Each warning begins with the field's path.
    fn warn(&self, _out: &mut Vec<String>) {}
}

/// Whether names of the kind are unique in a mesh or in the whole control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KindScope {
    Global,
    Mesh,
}

/// The directions in which a kind is synced. The six bits are the same as Kuma's, so a sync rule can test the same bit as in Kuma. Source: Kuma,
/// `pkg/core/resources/model/resource.go`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KdsFlags(pub u8);

impl KdsFlags {
    pub const CONSUMED_BY_ZONE: u8 = 1;
    pub const CONSUMED_BY_GLOBAL: u8 = 4;
    pub const PROVIDED_BY_ZONE: u8 = 8;
    pub const PROVIDED_BY_GLOBAL: u8 = 16;
    pub const SYNCED_ACROSS_ZONES: u8 = 32;
    pub const DISABLED_BY_DEFAULT: u8 = 64;

    /// Whether resources that the global control plane owns are synced to the zones.
    pub const fn global_to_zones(self) -> bool {
        self.0 & 17 == 17
    }

    /// Whether resources that a zone owns are synced to the global control plane.
    pub const fn zone_to_global(self) -> bool {
        self.0 & 12 == 12
    }

    /// Whether resources that a zone owns are forwarded to the other zones.
    pub const fn across_zones(self) -> bool {
        self.0 & Self::SYNCED_ACROSS_ZONES != 0
    }

    pub const fn provided_by_zone(self) -> bool {
        self.0 & Self::PROVIDED_BY_ZONE != 0
    }

    pub const fn provided_by_global(self) -> bool {
        self.0 & Self::PROVIDED_BY_GLOBAL != 0
    }

    /// Whether a zone subscribes to the kind on the GlobalToZoneSync stream.
    pub const fn requested_by_zone(self) -> bool {
        self.global_to_zones() || self.across_zones()
    }
}

/// How spec and status are encoded in KDS and in the REST API. Source: Kuma, `ToAny` in `pkg/core/resources/model/utils.go`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpecEncoding {
    /// KDS carries raw JSON in an `Any` without a type URL. The REST API uses the keys `spec` and `status`.
    Json,
    /// KDS carries the protobuf message with this full name. The REST API puts the spec's fields at the top level, beside the metadata.
    Proto(&'static str),
}

/// The storage tier of a kind, which determines the cost of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageTier {
    /// Stored as a Raft entry, so it survives restarts and the loss of a node.
    Durable,
    /// Kept in memory and saved in checkpoints. It is never written to the Raft log.
    Observed,
}

/// Describes which sections (`to`, `rules`, `default`) the spec of a policy kind has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolicyInfo {
    /// Whether the policy has `to` items (outbound).
    pub to: bool,
    /// Whether the policy has `rules` (inbound).
    pub rules: bool,
    /// Whether the `to` items are lists of routes, which are merged by their matches. Other configurations are merged field by field.
    pub routes: bool,
    /// Whether the policy has a single `default` for the proxy as a whole.
    pub proxy: bool,
}

impl PolicyInfo {
    /// The policy only selects proxies.
    const NONE: Self = Self {
        to: false,
        rules: false,
        routes: false,
        proxy: false,
    };
    /// The policy configures only inbound traffic.
    const RULES: Self = Self { rules: true, ..Self::NONE };
    /// The policy configures only outbound traffic.
    const TO: Self = Self { to: true, ..Self::NONE };
    const BOTH: Self = Self {
        to: true,
        rules: true,
        ..Self::NONE
    };
    const ROUTES: Self = Self {
        to: true,
        routes: true,
        ..Self::NONE
    };
    /// The policy configures the proxy as a whole.
    const PROXY: Self = Self { proxy: true, ..Self::NONE };
}

/// The properties of a resource kind: one row of the table of kinds.
#[derive(Debug)]
pub struct KindDescriptor {
    pub kind: Kind,
    /// The type name in the REST API and in KDS, such as `MeshService`.
    pub name: &'static str,
    /// Path segment of the REST API, such as `meshservices`.
    pub path: &'static str,
    /// An alternative path segment that the REST API also accepts.
    pub path_alias: Option<&'static str>,
    pub singular_display: &'static str,
    pub plural_display: &'static str,
    pub scope: KindScope,
    /// Short name in KRIs; empty when the kind has none.
    pub short: &'static str,
    pub flags: KdsFlags,
    pub encoding: SpecEncoding,
    /// Whether the name gets a hash suffix when the resource is synced from the global control plane to a zone.
    pub hashed: bool,
    pub has_status: bool,
    /// Whether only administrators may read and write the kind.
    pub admin_only: bool,
    /// Whether the REST API rejects all writes of the kind.
    pub read_only: bool,
    /// The kind has no REST path.
    pub internal: bool,
    /// The display name must be an RFC 1035 label.
    pub label_name: bool,
    /// Whether resources of this kind can be the destination of calls. The REST API shows the field `snis` for them.
    pub destination: bool,
    /// The kind exists only in Ursa. It is never requested from or sent to Kuma.
    pub is_ours: bool,
    pub policy: Option<PolicyInfo>,
    pub tier_global: StorageTier,
    pub tier_zone: StorageTier,
    /// Parses and validates a spec that is already stored or comes from a peer. Returns the canonical form, with defaults filled in and unknown fields
    /// dropped. Field paths in violations are relative to the spec. For a spec that a user writes, use [`Kind::written`].
    pub canonical: fn(Value) -> Result<Value, FieldViolations>,
    written: fn(&Value) -> Result<ParsedSpec, FieldViolations>,
    /// Whether a stored spec can be read as the kind's type.
    pub readable: fn(&Value) -> Result<(), serde_json::Error>,
    pub(crate) schema: fn() -> Value,
}

/// Creates a row with default values, so that each row of the table states only what differs.
const fn row(
    kind: Kind,
    name: &'static str,
    path: &'static str,
    canonical: fn(Value) -> Result<Value, FieldViolations>,
    written: fn(&Value) -> Result<ParsedSpec, FieldViolations>,
    readable: fn(&Value) -> Result<(), serde_json::Error>,
    schema: fn() -> Value,
) -> KindDescriptor {
    KindDescriptor {
        kind,
        name,
        path,
        path_alias: None,
        singular_display: name,
        plural_display: name,
        scope: KindScope::Mesh,
        short: "",
        flags: KdsFlags(0),
        encoding: SpecEncoding::Json,
        hashed: true,
        has_status: false,
        admin_only: false,
        read_only: false,
        internal: false,
        label_name: false,
        destination: false,
        is_ours: false,
        policy: None,
        tier_global: StorageTier::Durable,
        tier_zone: StorageTier::Durable,
        canonical,
        written,
        readable,
        schema,
    }
}

macro_rules! kinds {
    ($( $kind:ident($spec:ty), $path:literal, [$singular:literal, $plural:literal], { $($field:ident : $value:expr),* $(,)? } ; )*) => {
        /// A resource kind. Kinds sort in table order, which is also the order in which several resources are written: a mesh comes before its resources.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind { $($kind),* }

        /// Every kind, in table order.
        pub const ALL: &[Kind] = &[$(Kind::$kind),*];

        static TABLE: &[KindDescriptor] = &[$(
            KindDescriptor {
                singular_display: $singular,
                plural_display: $plural,
                $($field: $value,)*
                ..row(
                    Kind::$kind,
                    stringify!($kind),
                    $path,
                    |spec| read::canonical::<$spec>(Kind::$kind, &spec),
                    |spec| read::written::<$spec>(Kind::$kind, spec),
                    |spec| read::stored::<$spec>(spec).map(drop),
                    schema::of::<$spec>,
                )
            }
        ),*];
    };
}

const G2Z: KdsFlags = KdsFlags(17);
const Z2G: KdsFlags = KdsFlags(12);
const BOTH: KdsFlags = KdsFlags(29);
const Z2G_ACROSS: KdsFlags = KdsFlags(12 | 32);
const POLICY: KdsFlags = KdsFlags(29 | 32);
/// The kind is synced from the global control plane to the zones. A zone may also create its own resources of this kind, and those are not
/// synced. (Kuma sends a zone's HostnameGenerators to the global control plane, which does not use them.)
const DOWN_AND_OWN: KdsFlags = KdsFlags(25);
/// The kind is never synced: each control plane manages its own resources.
const OWN: KdsFlags = KdsFlags(24);

kinds! {
    Mesh(mesh::Mesh), "meshes", ["Mesh", "Meshes"], {
        scope: KindScope::Global, short: "m", flags: G2Z, encoding: SpecEncoding::Proto("kuma.mesh.v1alpha1.Mesh"), hashed: false, label_name: true };
    Zone(zone::Zone), "zones", ["Zone", "Zones"], {
        scope: KindScope::Global, short: "z", flags: OWN, encoding: SpecEncoding::Proto("kuma.system.v1alpha1.Zone"), hashed: false, label_name: true };
    ZoneInsight(zone_insight::ZoneInsight), "zone-insights", ["Zone Insight", "Zone Insights"], {
        scope: KindScope::Global, flags: OWN, encoding: SpecEncoding::Proto("kuma.system.v1alpha1.ZoneInsight"), hashed: false, read_only: true,
        tier_global: StorageTier::Observed, tier_zone: StorageTier::Observed };
    Config(config::Config), "configs", ["Config", "Configs"], {
        scope: KindScope::Global, flags: DOWN_AND_OWN, encoding: SpecEncoding::Proto("kuma.system.v1alpha1.Config"), hashed: false, internal: true };
    GlobalSecret(secret::Secret), "globalsecrets", ["Global Secret", "Global Secrets"], {
        path_alias: Some("global-secrets"), scope: KindScope::Global, flags: DOWN_AND_OWN,
        encoding: SpecEncoding::Proto("kuma.system.v1alpha1.Secret"), hashed: false, admin_only: true };
    Secret(secret::Secret), "secrets", ["Secret", "Secrets"], {
        flags: DOWN_AND_OWN, encoding: SpecEncoding::Proto("kuma.system.v1alpha1.Secret"), hashed: false, admin_only: true };
    Dataplane(dataplane::Dataplane), "dataplanes", ["Dataplane", "Dataplanes"], {
        short: "dp", flags: Z2G, encoding: SpecEncoding::Proto("kuma.mesh.v1alpha1.Dataplane"), tier_global: StorageTier::Observed };
    DataplaneInsight(dataplane_insight::DataplaneInsight), "dataplane-insights", ["Dataplane Insight", "Dataplane Insights"], {
        flags: Z2G, encoding: SpecEncoding::Proto("kuma.mesh.v1alpha1.DataplaneInsight"), read_only: true,
        tier_global: StorageTier::Observed, tier_zone: StorageTier::Observed };
    MeshService(mesh_service::MeshService), "meshservices", ["Mesh Service", "Mesh Services"], {
        short: "msvc", flags: Z2G_ACROSS, has_status: true, label_name: true, destination: true };
    MeshZoneAddress(mesh_zone_address::MeshZoneAddress), "meshzoneaddresses", ["Mesh Zone Address", "Mesh Zone Addresses"], {
        short: "mza", flags: Z2G_ACROSS };
    MeshIdentity(mesh_identity::MeshIdentity), "meshidentities", ["Mesh Identity", "Mesh Identities"], {
        short: "mid", flags: BOTH, has_status: true };
    MeshTrust(mesh_trust::MeshTrust), "meshtrusts", ["Mesh Trust", "Mesh Trusts"], {
        short: "mtrust", flags: BOTH, has_status: true };
    MeshTrafficPermission(mesh_traffic_permission::MeshTrafficPermission), "meshtrafficpermissions",
        ["Mesh Traffic Permission", "Mesh Traffic Permissions"], {
        short: "mtp", flags: POLICY, policy: Some(PolicyInfo::RULES) };
    MeshHTTPRoute(mesh_http_route::MeshHTTPRoute), "meshhttproutes", ["Mesh HTTP Route", "Mesh HTTP Routes"], {
        short: "mhttpr", flags: POLICY, policy: Some(PolicyInfo::ROUTES) };
    MeshTimeout(mesh_timeout::MeshTimeout), "meshtimeouts", ["Mesh Timeout", "Mesh Timeouts"], {
        short: "mt", flags: POLICY, policy: Some(PolicyInfo::BOTH) };
    MeshRetry(mesh_retry::MeshRetry), "meshretries", ["Mesh Retry", "Mesh Retries"], {
        short: "mr", flags: POLICY, policy: Some(PolicyInfo::TO) };
    MeshCircuitBreaker(mesh_circuit_breaker::MeshCircuitBreaker), "meshcircuitbreakers",
        ["Mesh Circuit Breaker", "Mesh Circuit Breakers"], {
        short: "mcb", flags: POLICY, policy: Some(PolicyInfo::BOTH) };
    MeshRateLimit(mesh_rate_limit::MeshRateLimit), "meshratelimits", ["Mesh Rate Limit", "Mesh Rate Limits"], {
        short: "mrl", flags: POLICY, policy: Some(PolicyInfo::BOTH) };
    MeshMultiZoneService(mesh_multi_zone_service::MeshMultiZoneService), "meshmultizoneservices",
        ["Mesh Multi Zone Service", "Mesh Multi Zone Services"], {
        short: "mzsvc", flags: G2Z, has_status: true, label_name: true, destination: true };
    HostnameGenerator(hostname_generator::HostnameGenerator), "hostnamegenerators", ["Hostname Generator", "Hostname Generators"], {
        scope: KindScope::Global, short: "hg", flags: DOWN_AND_OWN };
    MeshExternalService(mesh_external_service::MeshExternalService), "meshexternalservices",
        ["Mesh External Service", "Mesh External Services"], {
        short: "extsvc", flags: BOTH, has_status: true, label_name: true, destination: true };
    MeshPassthrough(mesh_passthrough::MeshPassthrough), "meshpassthroughs", ["Mesh Passthrough", "Mesh Passthroughs"], {
        short: "mp", flags: POLICY, policy: Some(PolicyInfo::PROXY) };
    Workload(workload::Workload), "workloads", ["Workload", "Workloads"], {
        short: "wl", flags: Z2G, has_status: true, read_only: true, tier_global: StorageTier::Observed, tier_zone: StorageTier::Observed };
    Enrolment(enrolment::Enrolment), "enrolments", ["Enrolment", "Enrolments"], {
        scope: KindScope::Global, flags: OWN, hashed: false, is_ours: true, admin_only: true };
    MeshFaultInjection(mesh_fault_injection::MeshFaultInjection), "meshfaultinjections",
        ["Mesh Fault Injection", "Mesh Fault Injections"], {
        short: "mfi", flags: POLICY, policy: Some(PolicyInfo::BOTH) };
    MeshHealthCheck(mesh_health_check::MeshHealthCheck), "meshhealthchecks", ["Mesh Health Check", "Mesh Health Checks"], {
        short: "mhc", flags: POLICY, policy: Some(PolicyInfo::TO) };
    MeshLoadBalancingStrategy(mesh_load_balancing_strategy::MeshLoadBalancingStrategy), "meshloadbalancingstrategies",
        ["Mesh Load Balancing Strategy", "Mesh Load Balancing Strategies"], {
        short: "mlbs", flags: POLICY, policy: Some(PolicyInfo::TO) };
    MeshTLS(mesh_tls::MeshTls), "meshtlses", ["Mesh TLS", "Mesh TLSes"], {
        short: "mtls", flags: POLICY, policy: Some(PolicyInfo::RULES) };
    MeshAccessLog(mesh_access_log::MeshAccessLog), "meshaccesslogs", ["Mesh Access Log", "Mesh Access Logs"], {
        short: "mal", flags: POLICY, has_status: true, policy: Some(PolicyInfo::BOTH) };
    MeshTCPRoute(mesh_tcp_route::MeshTCPRoute), "meshtcproutes", ["Mesh TCP Route", "Mesh TCP Routes"], {
        short: "mtcpr", flags: POLICY, policy: Some(PolicyInfo::ROUTES) };
    MeshProxyPatch(mesh_proxy_patch::MeshProxyPatch), "meshproxypatches", ["Mesh Proxy Patch", "Mesh Proxy Patches"], {
        short: "mpp", flags: POLICY, policy: Some(PolicyInfo::PROXY) };
    MeshOpenTelemetryBackend(mesh_open_telemetry_backend::MeshOpenTelemetryBackend), "meshopentelemetrybackends",
        ["Mesh OpenTelemetry Backend", "Mesh OpenTelemetry Backends"], {
        short: "motb", flags: BOTH, has_status: true };
    MeshTrace(mesh_trace::MeshTrace), "meshtraces", ["Mesh Trace", "Mesh Traces"], {
        short: "mtr", flags: POLICY, has_status: true, policy: Some(PolicyInfo::PROXY) };
    MeshMetric(mesh_metric::MeshMetric), "meshmetrics", ["Mesh Metric", "Mesh Metrics"], {
        short: "mm", flags: POLICY, has_status: true, policy: Some(PolicyInfo::PROXY) };
    AccessRole(access_role::AccessRole), "access-roles", ["Access Role", "Access Roles"], {
        path_alias: Some("accessroles"), scope: KindScope::Global, flags: OWN, encoding: SpecEncoding::Proto("kuma.system.v1alpha1.AccessRole"),
        hashed: false, is_ours: true, admin_only: true };
    AccessRoleBinding(access_role::AccessRoleBinding), "access-role-bindings", ["Access Role Binding", "Access Role Bindings"], {
        path_alias: Some("accessrolebindings"), scope: KindScope::Global, flags: OWN,
        encoding: SpecEncoding::Proto("kuma.system.v1alpha1.AccessRoleBinding"), hashed: false, is_ours: true, admin_only: true };
    MeshJWT(mesh_jwt::MeshJwt), "meshjwts", ["Mesh JWT", "Mesh JWTs"], {
        short: "mjwt", flags: POLICY, is_ours: true, policy: Some(PolicyInfo::RULES) };
    MeshGlobalRateLimit(mesh_global_rate_limit::MeshGlobalRateLimit), "meshglobalratelimits",
        ["Mesh Global Rate Limit", "Mesh Global Rate Limits"], {
        short: "mgrl", flags: POLICY, is_ours: true, policy: Some(PolicyInfo::RULES) };
    Rollout(rollout::Rollout), "rollouts", ["Rollout", "Rollouts"], {
        flags: OWN, hashed: false, is_ours: true, has_status: true, read_only: true };
    CaRotation(ca_rotation::CaRotation), "carotations", ["CA Rotation", "CA Rotations"], {
        flags: G2Z, hashed: false, is_ours: true, read_only: true };
    MeshGateway(mesh_gateway::MeshGateway), "meshgateways", ["Mesh Gateway", "Mesh Gateways"], {
        short: "mgw", flags: POLICY, is_ours: true, policy: Some(PolicyInfo::NONE) };
}

impl Kind {
    pub fn descriptor(self) -> &'static KindDescriptor {
        &TABLE[self as usize]
    }

    pub fn name(self) -> &'static str {
        self.descriptor().name
    }

    /// Parses a user-written spec strictly. Unlike [`KindDescriptor::canonical`], it rejects an unknown field, and reports its path and the closest known
    /// name. For protobuf kinds, `spec` may be the whole document: the fields that identify the resource are skipped. Field paths in violations are
    /// relative to `spec`.
    pub fn written(self, spec: &Value) -> Result<ParsedSpec, FieldViolations> {
        (self.descriptor().written)(spec)
    }

    /// The kind served at a REST path segment.
    pub fn by_path(path: &str) -> Option<Self> {
        TABLE
            .iter()
            .find(|d| !d.internal && (d.path == path || d.path_alias == Some(path)))
            .map(|d| d.kind)
    }

    /// The kind with this short name in a KRI.
    pub fn by_short(short: &str) -> Option<Self> {
        TABLE.iter().find(|d| !d.short.is_empty() && d.short == short).map(|d| d.kind)
    }
}

/// The error for a type name that is not a known kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown resource type {0:?}")]
pub struct UnknownKind(pub String);

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(s: &str) -> Result<Self, UnknownKind> {
        TABLE
            .iter()
            .find(|d| d.name == s)
            .map(|d| d.kind)
            .ok_or_else(|| UnknownKind(s.chars().take(64).collect()))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for Kind {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let name = String::deserialize(d)?;
        name.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_in_enum_order_and_names_are_unique() {
        for (i, kind) in ALL.iter().enumerate() {
            assert_eq!(*kind as usize, i);
            assert_eq!(kind.descriptor().kind, *kind);
            assert_eq!(kind.name().parse::<Kind>().unwrap(), *kind);
            assert_eq!(ALL.iter().filter(|k| k.descriptor().path == kind.descriptor().path).count(), 1);
        }
    }

    #[test]
    fn sync_directions_match_the_kds_protocol() {
        assert!(Kind::Mesh.descriptor().flags.global_to_zones() && !Kind::Mesh.descriptor().flags.zone_to_global());
        assert!(!Kind::MeshService.descriptor().flags.global_to_zones() && Kind::MeshService.descriptor().flags.requested_by_zone());
        assert!(Kind::MeshTrust.descriptor().flags.zone_to_global() && !Kind::MeshTrust.descriptor().flags.across_zones());
        assert!(!Kind::Zone.descriptor().flags.requested_by_zone() && !Kind::Zone.descriptor().flags.zone_to_global());
    }
}
