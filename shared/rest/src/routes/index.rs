//! Serves `/`, `/openapi.json`, `/config`, `/who-am-i` and `/who-am-i/access`: facts about this control plane and about the caller.

use axum::response::{IntoResponse, Redirect};
use http::StatusCode;
use serde::{Deserialize, Serialize, de::IntoDeserializer};
use ursa_model::{
    Kind, ZoneName,
    kind::access_role::{Access, Action, Rule},
};

use super::Answer;
use crate::{
    auth::bearer,
    call::{Call, json},
    error::Error,
    gui, openapi,
};
use ursa_backend::bootstrap::cluster_id;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Index<'a> {
    hostname: &'a str,
    /// The product's name. It must be `Kuma`, or kumactl refuses to work.
    product: &'static str,
    version: &'a str,
    instance_id: &'a str,
    cluster_id: String,
    gui: &'static str,
    /// `global` or `zone`.
    mode: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    based_on_kuma: Option<&'a str>,
}

/// `GET /`. Redirects browsers to the GUI.
pub(super) async fn index(call: Call) -> Answer {
    if gui::is_browser(&call.headers) {
        return Ok(Redirect::to("gui/").into_response());
    }
    let (info, site) = (&call.api().info, &call.api().site);
    let index = Index {
        hostname: &info.hostname,
        product: "Kuma",
        version: &info.version,
        instance_id: &info.instance_id,
        cluster_id: cluster_id(&call.catalog).unwrap_or_default(),
        gui: gui::PATH,
        mode: if site.is_global() { "global" } else { "zone" },
        zone: site.zone().map(ZoneName::as_str),
        based_on_kuma: info.based_on_kuma.as_deref(),
    };
    Ok(json(StatusCode::OK, &index))
}

/// Serves `GET /config`. It needs a permission, because the configuration contains paths and addresses.
pub(super) async fn config(call: Call) -> Answer {
    call.require(&[Action::Other(Access::ViewControlPlaneMetadata)], "control-plane metadata")?;
    Ok(json(StatusCode::OK, &call.api().config))
}

/// `GET /openapi.json`.
pub(super) async fn openapi(call: Call) -> Answer {
    let document = call.shared.openapi.get_or_init(|| openapi::document(call.api()));
    Ok(json(StatusCode::OK, document))
}

#[derive(Serialize)]
struct WhoAmI<'a> {
    name: &'a str,
    groups: &'a [String],
    /// A warning that the caller's token lacks the configured groups claim. `None` otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    warnings: Option<[String; 1]>,
}

/// `GET /who-am-i`.
pub(super) async fn who_am_i(call: Call) -> Answer {
    let user = &call.caller.user;
    let issued = call.api().provider.as_ref().zip(bearer(&call.headers));
    let missing = issued.filter(|(provider, token)| provider.issued(token));
    Ok(json(
        StatusCode::OK,
        &WhoAmI {
            name: &user.name,
            groups: &user.groups,
            warnings: missing
                .and_then(|(provider, token)| provider.missing_groups(token))
                .map(|reason| [reason]),
        },
    ))
}

#[derive(Serialize)]
struct MyAccess<'a> {
    /// Whether the caller is an administrator, who may do everything.
    admin: bool,
    /// The rules of all the caller's roles.
    rules: Vec<&'a Rule>,
    /// Whether the action in the query parameters is allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    allowed: Option<bool>,
}

/// `GET /who-am-i/access`: lists what the caller may do, in addition to the reads that everyone may do. If the query parameters `access`,
/// `type`, `mesh` and `name` describe an action, the response also says whether that action is allowed. This check ignores role conditions
/// on a resource's content.
pub(super) async fn my_access(call: Call) -> Answer {
    let admin = call.api().access.is_admin(&call.caller.user);
    let rules = call.roles().0.iter().flat_map(|role| &role.rules).collect();
    let allowed = asked(&call)?.map(|action| admin || is_open(&action) || call.roles().allow(&action));
    Ok(json(StatusCode::OK, &MyAccess { admin, rules, allowed }))
}

/// Whether everyone may perform the action.
fn is_open(action: &Action<'_>) -> bool {
    matches!(action, Action::Resource { access: Access::Read, kind, .. } if !kind.descriptor().admin_only)
}

fn asked(call: &Call) -> Result<Option<Action<'_>>, Error> {
    let (access, kind) = (call.query.first("access"), call.query.first("type"));
    if access.is_empty() {
        return Ok(None);
    }
    let wrong = |field: &str, why: String| Error::invalid_field("Invalid request", field, why);
    let name = access.to_ascii_uppercase().replace('-', "_");
    let access = Access::deserialize(name.as_str().into_deserializer())
        .map_err(|error: serde::de::value::Error| wrong("access", error.to_string().replace("variant", "access")))?;
    if kind.is_empty() {
        return Ok(Some(match access {
            Access::GenerateDataplaneToken => Action::DataplaneToken {
                mesh: call.query.first("mesh"),
                tags: &[],
            },
            other => Action::Other(other),
        }));
    }
    let known = kind.parse::<Kind>().ok().filter(|kind| !kind.descriptor().internal);
    Ok(Some(Action::Resource {
        access,
        kind: known.ok_or_else(|| wrong("type", format!("there is no type {kind:?}")))?,
        mesh: call.query.first("mesh"),
        name: call.query.first("name"),
        specs: &[],
    }))
}
