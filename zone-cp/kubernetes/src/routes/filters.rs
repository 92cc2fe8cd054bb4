//! Translates the filters of an HTTPRoute or GRPCRoute into those of a MeshHTTPRoute. Both have nearly the same fields.

use serde_json::{Value, json};

use super::ConditionFailure;
use crate::gateway_api::{
    Reference,
    route::{ExternalAuth, Filter, HeaderModifier, Mirror, Redirect},
};

/// Translates a Gateway API filter into a MeshHTTPRoute filter. `refer` resolves the backend of a request mirror or of an external
/// authorization.
///
/// # Errors
/// Ursa has no filter of this type.
pub(super) fn translate(given: &Filter, refer: &mut impl FnMut(&Reference) -> Value) -> Result<Value, String> {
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
        other => return Err(format!("a filter of type {other} is not supported")),
    };
    Ok(json!({"type": given.kind, field: settings}))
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

fn mirror(given: &Mirror, refer: &mut impl FnMut(&Reference) -> Value) -> Value {
    let mut mirror = json!({"backendRef": refer(&given.backend_ref)});
    if let Some(percent) = given.percent {
        mirror["percentage"] = percent.into();
    } else if let Some(fraction) = &given.fraction {
        let share = f64::from(fraction.numerator) * 100.0 / f64::from(fraction.denominator.unwrap_or(100));
        mirror["percentage"] = share.to_string().into();
    }
    mirror
}

/// Translates an external authorization filter. If the protocol is HTTP, the `authorization` header is always sent to the backend, and an
/// empty `allowedResponseHeaders` allows all headers. Source: Gateway API, `HTTPAuthConfig`.
fn external_auth(given: &ExternalAuth, refer: &mut impl FnMut(&Reference) -> Value) -> Value {
    let mut auth =
        json!({"backendRef": refer(&given.backend_ref), "protocol": given.protocol, "requestHeaders": given.grpc.allowed_headers});
    if given.protocol == "HTTP" {
        let http = &given.http;
        auth["pathPrefix"] = http.path.as_str().into();
        auth["requestHeaders"] = http.allowed_headers.iter().map(String::as_str).chain(["authorization"]).collect();
        auth["responseHeaders"] = match http.allowed_response_headers.as_slice() {
            [] => json!([ursa_model::kind::external_auth::ALL_HEADERS]),
            named => json!(named),
        };
    }
    if given.forward_body.max_size > 0 {
        auth["maxBodyBytes"] = given.forward_body.max_size.into();
    }
    auth
}
