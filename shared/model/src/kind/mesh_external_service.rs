//! MeshExternalService: a server outside the mesh that applications call like a mesh service. Requests pass through the zone's egress, which
//! authorizes the caller.
//! Source: Kuma, `pkg/core/resources/apis/meshexternalservice`; versions of TLS: `api/common/v1alpha1/tls`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ResourceSpec,
    common::{DataSourceKind, KumaExtension, SecureDataSource, validate_len, validate_port},
    function::CloudFunction,
    mesh_service::MeshServicePort,
};
use crate::validate::{FieldViolations, one_of};

/// Maximum number of endpoints of one service. The same limit applies to its subject alternative names.
const MAX_LIST: usize = 256;
/// The largest priority number that Envoy accepts.
const MAX_PRIORITY: u32 = 128;
const PROTOCOLS: [&str; 4] = ["tcp", "grpc", "http", "http2"];
/// Maximum length of a DNS name, in bytes.
const MAX_NAME: usize = 255;

/// Label of a MeshExternalService. Its value is a zone name: calls from all zones then leave the mesh through that zone's egress.
pub const EGRESS_ZONE: &str = "ursa.io/egress-zone";

/// A server outside the mesh, which applications call like a mesh service, through the zone's egress.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshExternalService {
    #[serde(rename = "match")]
    pub matching: ExternalServiceMatch,
    /// Calls a cloud function. `type` is `AWSLambda`, `GoogleCloudRun` or `AzureFunctions`. `config` has its `url` and `credentials`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extension: Option<KumaExtension>,
    /// The addresses of the server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<ExternalEndpoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<ExternalServiceTls>,
}

/// The port and protocol that applications call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalServiceMatch {
    /// How the service gets its names.
    #[serde(rename = "type", default)]
    pub kind: ExternalServiceMatchType,
    /// The port that applications call.
    pub port: u32,
    /// The protocol that applications use: `tcp`, `http`, `http2` or `grpc`.
    #[serde(default = "tcp")]
    pub protocol: String,
}

fn tcp() -> String {
    "tcp".into()
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExternalServiceMatchType {
    /// The service is called by the names that HostnameGenerators give it. Kuma may store this value as an empty string.
    #[default]
    #[serde(alias = "")]
    HostnameGenerator,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalEndpoint {
    /// IP address or DNS name.
    pub address: String,
    /// The server's port.
    pub port: u32,
    /// Endpoints with the lowest number are used first. Default 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
}

/// Settings for the TLS connection from the egress to the external server. If TLS is absent or disabled, the egress forwards the bytes
/// unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExternalServiceTls {
    /// Whether the egress connects to the server with TLS.
    #[serde(default)]
    pub enabled: bool,
    /// The allowed TLS versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<TlsVersionRange>,
    /// Allows the server to renegotiate the TLS session.
    #[serde(default)]
    pub allow_renegotiation: bool,
    /// How the egress and the server authenticate each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<TlsVerification>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsVersionRange {
    /// The oldest allowed TLS version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min: Option<TlsVersion>,
    /// The newest allowed TLS version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<TlsVersion>,
}

impl TlsVersionRange {
    pub(super) fn validate(&self, at: &str, out: &mut FieldViolations) {
        let named = |version: Option<TlsVersion>| version.filter(|version| *version != TlsVersion::Auto);
        if let (Some(min), Some(max)) = (named(self.min), named(self.max))
            && min > max
        {
            out.add(format!("{at}.min"), "min version must be lower than max");
        }
    }
}

/// A TLS protocol version. The variants are in rising order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TlsVersion {
    #[serde(rename = "TLSAuto")]
    Auto,
    #[serde(rename = "TLS10")]
    V10,
    #[serde(rename = "TLS11")]
    V11,
    #[serde(rename = "TLS12")]
    V12,
    #[serde(rename = "TLS13")]
    V13,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TlsVerification {
    /// What the egress checks in the server's certificate. By default it checks the CA and the name. `SkipSAN` does not check the name.
    /// `SkipCA` and `SkipAll` check nothing.
    #[serde(default)]
    pub mode: VerificationMode,
    /// The server name that is sent as SNI, and expected in the server's certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
    /// Names that the certificate may have instead of `serverName`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subject_alt_names: Vec<SanMatch>,
    /// The CA that verifies the server's certificate. If absent, the system CAs of the egress machine are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_cert: Option<SecureDataSource>,
    /// The certificate that the egress presents to the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_cert: Option<SecureDataSource>,
    /// The private key of `clientCert`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_key: Option<SecureDataSource>,
}

/// Which checks of the server's certificate are skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerificationMode {
    /// No check is skipped. Kuma may store this value as an empty string.
    #[default]
    #[serde(alias = "")]
    Secured,
    SkipSAN,
    SkipCA,
    SkipAll,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SanMatch {
    /// How `value` is compared with the certificate's names. Default: `Exact`.
    #[serde(rename = "type", default)]
    pub kind: SanMatchType,
    /// The name, or its prefix.
    pub value: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SanMatchType {
    #[default]
    Exact,
    Prefix,
}

impl MeshExternalService {
    /// Returns the service's only port, which applications call. The port has no name, so a `sectionName` refers to it by its number.
    pub fn port(&self) -> MeshServicePort {
        MeshServicePort {
            name: String::new(),
            port: self.matching.port,
            target_port: None,
            app_protocol: self.matching.protocol.clone(),
        }
    }

    /// Returns the settings of the cloud function that this service calls, or the validation errors in those settings. Returns `None` if
    /// the service is not a cloud function.
    pub fn function(&self) -> Option<Result<CloudFunction, FieldViolations>> {
        CloudFunction::of(self.extension.as_ref()?)
    }

    fn validate_function(&self, out: &mut FieldViolations) {
        let Some(function) = self.function() else { return };
        out.0.extend(function.err().into_iter().flat_map(|found| found.0));
        if self.matching.protocol == "tcp" {
            out.add(
                "match.protocol",
                "must be http, http2 or grpc: the egress adds credentials to each request",
            );
        }
        if !self.endpoints.is_empty() {
            out.add("endpoints", "must be left out: extension.config.url says where the function is");
        }
    }

    /// The TLS settings, if the egress originates TLS.
    pub fn enabled_tls(&self) -> Option<&ExternalServiceTls> {
        self.tls.as_ref().filter(|tls| tls.enabled)
    }
}

impl TlsVerification {
    /// Returns the certificates and the key that are set, each with the name of its field.
    fn sources(&self) -> impl Iterator<Item = (&'static str, &SecureDataSource)> {
        let all = [
            ("caCert", &self.ca_cert),
            ("clientCert", &self.client_cert),
            ("clientKey", &self.client_key),
        ];
        all.into_iter().filter_map(|(field, source)| Some((field, source.as_ref()?)))
    }

    /// Allows only inline values and Secrets as data sources. A file or environment variable is rejected, because it would be read from the
    /// control plane's machine.
    fn validate_sources(&self, out: &mut FieldViolations) {
        for (field, source) in self.sources() {
            let at = format!("tls.verification.{field}");
            match source.kind {
                DataSourceKind::File | DataSourceKind::EnvVar => out.add(format!("{at}.type"), one_of(["Secret", "InsecureInline"])),
                DataSourceKind::Secret | DataSourceKind::InsecureInline => source.validate(&at, out),
            }
        }
    }

    fn validate(&self, out: &mut FieldViolations) {
        let at = "tls.verification";
        if self.server_name.as_deref().is_some_and(|name| !is_dns_name(name)) {
            out.add(format!("{at}.serverName"), "must be a valid DNS name");
        }
        validate_len(&format!("{at}.subjectAltNames"), &self.subject_alt_names, MAX_LIST, out);
        match (&self.client_cert, &self.client_key) {
            (Some(_), None) => out.add(format!("{at}.clientKey"), "must be defined when clientCert is defined"),
            (None, Some(_)) => out.add(format!("{at}.clientCert"), "must be defined when clientKey is defined"),
            _ => {}
        }
        self.validate_sources(out);
    }
}

impl ResourceSpec for MeshExternalService {
    fn validate(&self, out: &mut FieldViolations) {
        validate_port("match.port", self.matching.port, out);
        if !PROTOCOLS.contains(&self.matching.protocol.as_str()) {
            out.add("match.protocol", one_of(PROTOCOLS));
        }
        let verification = self.tls.as_ref().and_then(|tls| tls.verification.as_ref());
        // An extension may interpret endpoints and TLS differently, but it must not read the control plane's files.
        if let Some(extension) = &self.extension {
            if extension.kind.is_empty() {
                out.add("extension.type", "must not be empty");
            }
            if let Some(verification) = verification {
                verification.validate_sources(out);
            }
            return;
        }
        validate_len("endpoints", &self.endpoints, MAX_LIST, out);
        for (i, endpoint) in self.endpoints.iter().enumerate() {
            validate_port(&format!("endpoints[{i}].port"), endpoint.port, out);
            if endpoint.address.parse::<IpAddr>().is_err() && !is_dns_name(&endpoint.address) {
                out.add(format!("endpoints[{i}].address"), "address has to be a valid IP or hostname");
            }
        }
        if let Some(version) = self.tls.as_ref().and_then(|tls| tls.version) {
            version.validate("tls.version", out);
        }
        if let Some(verification) = verification {
            verification.validate(out);
        }
    }

    fn validate_written(&self, _: &Value, out: &mut FieldViolations) {
        self.validate_function(out);
        for (i, endpoint) in self.endpoints.iter().enumerate() {
            if endpoint.address.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
                out.add(format!("endpoints[{i}].address"), "must not be 0.0.0.0 or ::");
            }
            if endpoint.priority.is_some_and(|priority| priority > MAX_PRIORITY) {
                out.add(
                    format!("endpoints[{i}].priority"),
                    format!("must be in the range [0, {MAX_PRIORITY}]"),
                );
            }
        }
        let Some(verification) = self.tls.as_ref().and_then(|tls| tls.verification.as_ref()) else {
            return;
        };
        for (i, san) in verification.subject_alt_names.iter().enumerate() {
            if san.value.is_empty() {
                out.add(format!("tls.verification.subjectAltNames[{i}].value"), "must not be empty");
            }
        }
        for (field, source) in verification.sources() {
            let wanted = if field == "clientKey" {
                "PRIVATE KEY-----"
            } else {
                "-----BEGIN CERTIFICATE-----"
            };
            let inline = source
                .insecure_inline
                .as_ref()
                .filter(|_| source.kind == DataSourceKind::InsecureInline);
            if inline.is_some_and(|inline| !inline.value.is_empty() && !inline.value.contains(wanted)) {
                let what = if field == "clientKey" { "a private key" } else { "certificates" };
                out.add(
                    format!("tls.verification.{field}.insecureInline.value"),
                    format!("must be {what} in PEM"),
                );
            }
        }
    }
}

/// Whether Kuma accepts `text` as a DNS name here. Underscores, capital letters and a trailing dot are allowed. Source: govalidator, `DNSName`.
fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        let inside = label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        inside && (1..=63).contains(&label.len()) && !label.starts_with('-')
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    text.len() <= MAX_NAME && text.parse::<IpAddr>().is_err() && name.split('.').all(is_label)
}

#[cfg(test)]
mod tests;
