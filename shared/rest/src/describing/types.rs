//! Lists the resource kinds: `/_resources`, and `/policies` for policies only.

use http::{HeaderValue, header};
use serde::Serialize;
use ursa_model::{Kind, KindScope};

use crate::base::{HandlerResult, ok};
use crate::routes;
use crate::routing::{ApiRoute, RequestContext, served_kinds};

pub(super) fn routes() -> Vec<ApiRoute> {
    routes! { [tag: "Control plane", lenient: true]
        /// All types of resources
        GET "/_resources" => resources, Reader;
        /// All types of policies
        GET "/policies" => policies, Reader;
    }
}

#[derive(Serialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "PolicyKind")]
struct Policy {
    name: &'static str,
    read_only: bool,
    path: &'static str,
    singular_display_name: &'static str,
    plural_display_name: &'static str,
    is_experimental: bool,
    is_target_ref_based: bool,
    is_inbound: bool,
    is_outbound: bool,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(rename = "PolicyKinds")]
struct Policies {
    policies: Vec<Policy>,
}

async fn policies(call: RequestContext) -> HandlerResult<Policies> {
    let mut policies: Vec<Policy> = served_kinds()
        .map(Kind::descriptor)
        .filter_map(|d| {
            let info = d.policy?;
            Some(Policy {
                name: d.name,
                read_only: call.api().is_read_only(d.kind),
                path: d.path,
                singular_display_name: d.singular_display,
                plural_display_name: d.plural_display,
                is_experimental: false,
                is_target_ref_based: true,
                is_inbound: info.rules,
                is_outbound: info.to,
            })
        })
        .collect();
    policies.sort_by_key(|p| p.name);
    ok(&Policies { policies })
}

#[derive(Serialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "ResourceKind")]
struct Type {
    name: &'static str,
    scope: &'static str,
    read_only: bool,
    path: &'static str,
    singular_display_name: &'static str,
    plural_display_name: &'static str,
    short_name: &'static str,
    include_in_federation: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<PolicyType>,
}

#[derive(Serialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
struct PolicyType {
    is_target_ref: bool,
    has_to_target_ref: bool,
    has_from_target_ref: bool,
    has_rules_target_ref: bool,
    is_from_as_rules: bool,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(rename = "ResourceKinds")]
struct Types {
    resources: Vec<Type>,
}

/// `GET /_resources`: lists the resource kinds. Dataplanes cannot be written at the global control plane, but the field `readOnly` does not
/// show this, as in Kuma (`pkg/api-server/mappers/resource_type_description.go`).
///
/// The response to kumactl omits the kinds that Kuma does not have. Otherwise `kumactl export` would list those kinds in a second comment
/// at the top of its output, and `kumactl apply` cannot read such a file (Kuma, `app/kumactl/cmd/export/export.go`).
async fn resources(call: RequestContext) -> HandlerResult<Types> {
    let (api, headers) = (call.api(), &call.headers);
    let agent = headers.get(header::USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default();
    let mut resources: Vec<Type> = served_kinds()
        .map(Kind::descriptor)
        .filter(|d| !(d.is_ours && agent.starts_with(b"kumactl")))
        .map(|d| Type {
            name: d.name,
            scope: match d.scope {
                KindScope::Global => "Global",
                KindScope::Mesh => "Mesh",
            },
            read_only: api.read_only || api.site.is_federated() || d.read_only,
            path: d.path,
            singular_display_name: d.singular_display,
            plural_display_name: d.plural_display,
            short_name: d.short,
            include_in_federation: d.flags.global_to_zones() && !d.read_only,
            policy: d.policy.map(|p| PolicyType {
                is_target_ref: true,
                has_to_target_ref: p.to,
                has_from_target_ref: false,
                has_rules_target_ref: p.rules,
                is_from_as_rules: false,
            }),
        })
        .collect();
    resources.extend([
        computed("MeshInsight", "Global", "mesh-insights", "Mesh Insight", "Mesh Insights"),
        computed("ServiceInsight", "Mesh", "service-insights", "Service Insight", "Service Insights"),
    ]);
    resources.sort_by_key(|t| t.name);
    ok(&Types { resources })
}

/// Describes a kind that is not stored, but computed on read.
fn computed(name: &'static str, scope: &'static str, path: &'static str, singular: &'static str, plural: &'static str) -> Type {
    Type {
        name,
        scope,
        read_only: true,
        path,
        singular_display_name: singular,
        plural_display_name: plural,
        short_name: "",
        include_in_federation: false,
        policy: None,
    }
}
