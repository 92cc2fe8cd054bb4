//! One entry in an allow or deny list of a MeshTrafficPermission. It matches callers, and optionally their requests. Source: Kuma's design
//! record 081.

use serde::{Deserialize, Serialize};

use crate::{
    kind::{
        caller::{CallerMatch, SniMatch, SpiffeIdMatch, SpiffeIdMatchType},
        mesh_http_route::HttpMethod,
    },
    labels::is_label_value,
    validate::FieldViolations,
};

/// Longest path or gRPC name, in bytes.
const MAX_PATH: usize = 1024;

/// Matches callers and their requests. All fields that are set must match.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermissionMatch {
    /// Matches the identity in the caller's certificate.
    #[serde(rename = "spiffeID", default, skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<SpiffeIdMatch>,
    /// Narrows `spiffeID` to the Pods of one workload, such as `cart-blue`, or of all releases of an application, such as `cart`. A
    /// certificate that names no workload still matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// Matches the server name (SNI) that the caller requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sni: Option<SniMatch>,
    /// Matches the method of a request. A TCP port cannot check it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<HttpMethod>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<RequestPathMatch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcCallMatch>,
}

/// Matches the path of a request, without its query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestPathMatch {
    /// How `value` is compared with the path.
    #[serde(rename = "type")]
    pub kind: RequestPathType,
    /// The path as the application reads it, without percent-encoding.
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestPathType {
    Exact,
    /// Matches whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
    Prefix,
}

/// Matches the calls of a gRPC service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrpcCallMatch {
    /// The service with its package, such as `shop.v1.Cart`.
    pub service: String,
    /// The gRPC method. Absent means all methods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
}

impl PermissionMatch {
    /// The conditions on the caller. They are empty if the entry applies to every caller.
    pub fn caller(&self) -> CallerMatch {
        CallerMatch {
            spiffe_id: self.spiffe_id.clone(),
            sni: self.sni.clone(),
        }
    }

    /// Describes the matched callers for display, such as `spiffe://a/ns/shop/sa/default (web)` or `spiffe://a/*`. The text is empty without
    /// a `spiffeID`.
    pub fn identity(&self) -> String {
        let mut text = self.spiffe_id.as_ref().map_or_else(String::new, |id| match id.kind {
            SpiffeIdMatchType::Exact => id.value.clone(),
            SpiffeIdMatchType::Prefix => format!("{}*", id.value),
        });
        text.extend(self.workload.as_ref().map(|workload| format!(" ({workload})")));
        text
    }

    /// Whether the entry has a condition on the method, path or gRPC call. A proxy can check these only on an HTTP inbound.
    pub fn names_requests(&self) -> bool {
        self.method.is_some() || self.path.is_some() || self.grpc.is_some()
    }

    /// Whether the entry has a condition on the caller.
    pub fn names_callers(&self) -> bool {
        self.spiffe_id.is_some() || self.sni.is_some()
    }

    /// Whether no field is set. Such an entry matches nothing.
    pub fn is_empty(&self) -> bool {
        !self.names_callers() && !self.names_requests()
    }

    /// The condition on the path. gRPC sends a call to `/SERVICE/METHOD`.
    pub fn request_path(&self) -> Option<RequestPathMatch> {
        let Some(GrpcCallMatch { service, method }) = &self.grpc else {
            return self.path.clone();
        };
        let (kind, value) = match method {
            Some(method) => (RequestPathType::Exact, format!("/{service}/{method}")),
            None => (RequestPathType::Prefix, format!("/{service}")),
        };
        Some(RequestPathMatch { kind, value })
    }

    /// Describes the matched requests for display, such as `GET /metrics` or `/api/*`. The text is empty if the entry applies to all
    /// requests.
    pub fn requests(&self) -> String {
        let path = self.request_path().map(|RequestPathMatch { kind, value }| match kind {
            RequestPathType::Exact => value,
            RequestPathType::Prefix => format!("{}/*", value.trim_end_matches('/')),
        });
        let method = self.method.map(|method| method.as_str().to_owned());
        method.into_iter().chain(path).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn validate(&self, at: &str, out: &mut FieldViolations) {
        if self.is_empty() {
            out.add(at, "must specify at least one of 'spiffeID', 'sni', 'method', 'path' or 'grpc'");
        } else if self.names_callers() {
            self.caller().validate(at, out);
        }
        match &self.workload {
            Some(_) if self.spiffe_id.is_none() => out.add(format!("{at}.workload"), "needs 'spiffeID', which names the namespace"),
            Some(name) if name.is_empty() || !is_label_value(name) => {
                out.add(
                    format!("{at}.workload"),
                    "must be the name of a workload, without its namespace, such as cart",
                );
            }
            _ => {}
        }
        if let Some(Err(why)) = self.path.as_ref().map(RequestPathMatch::check) {
            out.add(format!("{at}.path.value"), why);
        }
        let Some(grpc) = &self.grpc else { return };
        if self.path.is_some() || self.method.is_some() {
            out.add(format!("{at}.grpc"), "cannot be combined with 'path' or 'method'");
        }
        let is_name = |name: &str| !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_');
        if grpc.service.len() > MAX_PATH || !grpc.service.split('.').all(is_name) {
            out.add(
                format!("{at}.grpc.service"),
                "must be a service with its package, such as shop.v1.Cart",
            );
        }
        if grpc
            .method
            .as_ref()
            .is_some_and(|method| method.len() > MAX_PATH || !is_name(method))
        {
            out.add(format!("{at}.grpc.method"), "must be the name of one method; leave it out for all");
        }
    }
}

impl RequestPathMatch {
    /// Rejects a value that no normalized path can match, because a deny entry with that value would have no effect.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let value = &self.value;
        if !value.starts_with('/') {
            Err("must begin with a slash")
        } else if value.len() > MAX_PATH {
            Err("must not be longer than 1024 bytes")
        } else if value.contains(['*', '{']) {
            Err("has no wildcards: write type Prefix for all paths below one")
        } else if value.contains('%') {
            Err("must not be percent-encoded: write the character itself")
        } else if value.contains(['?', '#', ';', '\\']) || value.contains(char::is_control) || value.trim() != value {
            Err("must be a path alone, without a query, parameters or white space at its end")
        } else if value.contains("//") || value.split('/').any(|segment| matches!(segment, "." | "..")) {
            Err("must be normalized: without '//', '.' and '..'")
        } else {
            Ok(())
        }
    }

    /// Whether `path` meets this condition. `path` must be normalized and must have no query.
    pub fn covers(&self, path: &str) -> bool {
        match self.kind {
            RequestPathType::Exact => path == self.value,
            RequestPathType::Prefix => {
                let rest = path.strip_prefix(self.value.trim_end_matches('/'));
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
        }
    }
}
