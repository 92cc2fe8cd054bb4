//! The specs of GatewayClass and Gateway. Source: Gateway API, `apis/v1/{gatewayclass,gateway}_types.go`.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::{Deserialize, de::IgnoredAny};

use super::{List, Part, Reference};

/// The spec of a GatewayClass.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClassSpec {
    pub(crate) controller_name: String,
    pub(crate) parameters_ref: Option<IgnoredAny>,
}

/// The spec of a Gateway.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewaySpec {
    pub(crate) gateway_class_name: String,
    pub(crate) listeners: List<ListenerSpec>,
    #[serde(flatten)]
    pub(crate) options: Part<GatewayOptions>,
}

/// The fields of a Gateway that apply to all of its listeners.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayOptions {
    pub(crate) addresses: Vec<Address>,
    pub(crate) infrastructure: Infrastructure,
    pub(crate) tls: BTreeMap<String, IgnoredAny>,
}

/// An address that a Gateway asks for. Without a value, any address will do.
#[derive(Deserialize)]
pub(crate) struct Address {
    pub(crate) value: Option<String>,
}

/// Settings for the objects that run a Gateway.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Infrastructure {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) parameters_ref: Option<IgnoredAny>,
}

/// One of a Gateway's `spec.listeners`.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSpec {
    pub(crate) name: String,
    pub(crate) hostname: Option<String>,
    pub(crate) port: u32,
    pub(crate) protocol: String,
    pub(crate) tls: ListenerTls,
    pub(crate) allowed_routes: AllowedRoutes,
}

/// The TLS settings of a listener.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerTls {
    pub(crate) mode: String,
    pub(crate) certificate_refs: Vec<Reference>,
    pub(crate) options: BTreeMap<String, String>,
}

/// The routes that may attach to a listener.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedRoutes {
    pub(crate) namespaces: Namespaces,
    pub(crate) kinds: Vec<Reference>,
}

/// The namespaces whose routes may attach to a listener.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Namespaces {
    pub(crate) from: String,
    pub(crate) selector: Option<LabelSelector>,
}
