//! Scale from zero: a route to a service without a ready Pod holds its requests, and asks the control plane to start a Pod
//! ([`ursa_zone_cp::scale_from_zero`]). Invariant: when a service stops or starts, only routes change, so no connection closes. While the
//! service runs, the control plane is not asked. Source: Envoy, `extensions/filters/http/ext_authz/v3/ext_authz.proto`.

use std::{collections::BTreeSet, time::Duration};

use envoy_types::{
    pb::{
        envoy::{
            config::core::v3::{ApiVersion, GrpcService},
            extensions::filters::http::ext_authz::v3::{
                CheckSettings, ExtAuthz, ExtAuthzPerRoute, ext_authz::Services, ext_authz_per_route::Override,
            },
            r#type::matcher::v3::ListStringMatcher,
        },
        google::protobuf::Any,
    },
    util::pack_any,
};
use ursa_model::kind::mesh_service::ServiceState;
use ursa_zone_world::services::scaled_deployment;
use ursa_zone_xds::holds::{MAX_HOLD_TIME, ScaleFromZeroHold};
use ursa_zone_xds::message;

use super::http_route::RouteBackend;
use crate::encode::grpc;
use crate::{
    Builder,
    encode::{boolean, duration, text},
    plan::{FilterExtension, TextMatch},
};

/// Name of the scale-from-zero filter. It is an `ext_authz` filter, but does not have Envoy's usual name, because a MeshProxyPatch may add
/// a real authorization filter with that name.
const FILTER: &str = "ursa.scale_from_zero";
/// How long Envoy holds a request while the control plane starts a Pod. It is longer than the control plane's own timeout for that start.
const RESPONSE_TIMEOUT: Duration = MAX_HOLD_TIME.saturating_add(Duration::from_secs(5));

/// Returns the HTTP filter that holds requests while a service scales up from zero. The filter does nothing until a route enables it.
pub(crate) fn of_listener() -> FilterExtension {
    FilterExtension::new(FILTER, (), |()| {
        pack_any(message!(ExtAuthz {
            transport_api_version: ApiVersion::V3.into(),
            services: Some(Services::GrpcService(message!(GrpcService {
                timeout: Some(duration(RESPONSE_TIMEOUT)),
                ..grpc("system_ads")
            }))),
            // If the control plane is unreachable, the request is forwarded at once.
            failure_mode_allow: true,
            // Send only the method. Without this list, the control plane would get all headers,
            // including tokens and cookies.
            allowed_headers: Some(message!(ListStringMatcher {
                patterns: vec![text(&TextMatch::Exact(":method".into()))],
            })),
            charge_cluster_response_stats: Some(boolean(false)),
            stat_prefix: "scale_from_zero".into(),
        }))
    })
}

/// Returns the per-route filter configuration that holds requests until a backend has scaled up from zero. Returns `None` if no backend
/// needs to be started. A multi-zone service needs no start if it already runs in at least one zone.
pub(crate) fn of_route(builder: &Builder<'_>, backends: &[RouteBackend]) -> Option<FilterExtension> {
    let services: BTreeSet<&str> = backends
        .iter()
        .filter_map(|backend| Some(builder.destinations.port(&backend.destination)?.destination.members()))
        .filter(|members| members.iter().all(|service| service.spec.state == ServiceState::Unavailable))
        .flatten()
        .filter(|service| scaled_deployment(&service.resource).is_some())
        .map(|service| service.resource.name())
        .collect();
    (!services.is_empty()).then(|| {
        let hold = ScaleFromZeroHold {
            mesh: builder.mesh.mesh.to_string(),
            services: services.into_iter().map(str::to_owned).collect(),
        };
        FilterExtension::new(FILTER, hold, per_route)
    })
}

fn per_route(hold: &ScaleFromZeroHold) -> Any {
    pack_any(message!(ExtAuthzPerRoute {
        r#override: Some(Override::CheckSettings(message!(CheckSettings {
            context_extensions: hold.context(),
        }))),
    }))
}
