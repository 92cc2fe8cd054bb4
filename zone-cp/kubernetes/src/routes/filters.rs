//! Translates the filters of an HTTPRoute or GRPCRoute into those of a MeshHTTPRoute. Both have nearly the same fields.

use serde_json::{Value, json};
use ursa_model::kind::{
    external_auth::{self, ALL_HEADERS, AuthProtocol},
    mesh_http_route::{BackendRef, IntOrString, RequestMirror},
};

use super::{ConditionFailure, rules::Invalid};
use crate::gateway_api::{
    Reference,
    route::{ExternalAuth, Filter, HeaderModifier, Mirror, Redirect},
};

/// Translates a Gateway API filter into a MeshHTTPRoute filter. `refer` resolves the backend of a request mirror or of an external
/// authorization. The result is JSON, because some filters are copied as the user wrote them.
pub(super) fn translate(given: &Filter, refer: &mut impl FnMut(&Reference) -> BackendRef) -> Result<Value, Invalid> {
    let (field, settings) = match given.kind.as_str() {
        "RequestHeaderModifier" => ("requestHeaderModifier", given.request_header_modifier.clone().map(headers)),
        "ResponseHeaderModifier" => ("responseHeaderModifier", given.response_header_modifier.clone().map(headers)),
        "RequestRedirect" => ("requestRedirect", given.request_redirect.clone().map(redirect)),
        "RequestMirror" => ("requestMirror", given.request_mirror.as_ref().map(|given| mirror(given, refer))),
        "URLRewrite" => ("urlRewrite", Some(given.url_rewrite.clone())),
        "CORS" => ("cors", Some(given.cors.clone())),
        "ExternalAuth" => (
            "externalAuth",
            given.external_auth.as_ref().map(|given| external_auth(given, refer)),
        ),
        other => return Err(Invalid::Filter(other.into())),
    };
    Ok(json!({"type": given.kind, field: settings}))
}

/// Returns a backend of a MeshHTTPRoute with the filters of a `backendRef`. Flagger's session affinity sets its cookie in this way.
pub(super) fn add_to_backend(backend: &BackendRef, filters: &[Filter]) -> Result<Value, Invalid> {
    let mut backend = json!(backend);
    for filter in filters {
        let (field, modifier) = match filter.kind.as_str() {
            "RequestHeaderModifier" => ("requestHeaderModifier", &filter.request_header_modifier),
            "ResponseHeaderModifier" => ("responseHeaderModifier", &filter.response_header_modifier),
            _ => return Err(Invalid::BackendFilter(filter.kind.clone())),
        };
        if backend.get(field).is_some() {
            return Err(Invalid::BackendFilter(filter.kind.clone()));
        }
        // Validation refuses an empty modifier.
        backend[field] = modifier.clone().map_or_else(|| json!({}), headers);
    }
    Ok(backend)
}

/// Returns an error if the filter is an `ExtensionRef`. Ursa has no custom filters, so such a reference never resolves.
pub(super) fn unknown_extension(filter: &Filter) -> Option<ConditionFailure> {
    let kind = filter.extension_ref.as_ref()?.kind.as_ref()?;
    Some(ConditionFailure("InvalidKind", format!("filters of kind {kind} are not supported")))
}

/// Translates a header modifier. Header names become lower case, as a MeshHTTPRoute requires.
fn headers(mut given: HeaderModifier) -> Value {
    let written = given.set.iter_mut().chain(&mut given.add).map(|header| &mut header.name);
    written.chain(&mut given.remove).for_each(|name| name.make_ascii_lowercase());
    json!(given)
}

/// Translates a redirect. If it has a scheme but no port, it uses the scheme's default port, not the request's port.
fn redirect(mut given: Redirect) -> Value {
    given.port = given.port.or(match given.scheme.as_deref() {
        Some("http") => Some(80),
        Some("https") => Some(443),
        _ => None,
    });
    json!(given)
}

fn mirror(given: &Mirror, refer: &mut impl FnMut(&Reference) -> BackendRef) -> Value {
    let percent = given
        .percent
        .map(|percent| IntOrString::Int(percent.try_into().unwrap_or(i32::MAX)));
    let fraction = given.fraction.as_ref().map(|fraction| {
        let share = f64::from(fraction.numerator) * 100.0 / f64::from(fraction.denominator.unwrap_or(100));
        IntOrString::String(share.to_string())
    });
    json!(RequestMirror {
        percentage: percent.or(fraction),
        backend_ref: refer(&given.backend_ref)
    })
}

/// Translates an external authorization filter. If the protocol is HTTP, the `authorization` header is always sent to the backend, and an
/// empty `allowedResponseHeaders` allows all headers. Source: Gateway API, `HTTPAuthConfig`.
fn external_auth(given: &ExternalAuth, refer: &mut impl FnMut(&Reference) -> BackendRef) -> Value {
    let mut auth = external_auth::ExternalAuth {
        backend_ref: refer(&given.backend_ref),
        protocol: AuthProtocol::Grpc,
        timeout: None,
        fail_open: false,
        path_prefix: String::new(),
        request_headers: given.grpc.allowed_headers.clone(),
        response_headers: Vec::new(),
        max_body_bytes: Some(given.forward_body.max_size).filter(|size| *size > 0),
    };
    if given.protocol == "HTTP" {
        let http = &given.http;
        auth.path_prefix.clone_from(&http.path);
        auth.request_headers = http.allowed_headers.iter().cloned().chain(["authorization".into()]).collect();
        auth.response_headers = match http.allowed_response_headers.as_slice() {
            [] => vec![ALL_HEADERS.into()],
            named => named.to_vec(),
        };
    }
    let mut auth = json!(auth);
    // Copy the user's word, so that validation names an unknown protocol.
    auth["protocol"] = given.protocol.as_str().into();
    auth
}
