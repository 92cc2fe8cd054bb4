//! Certificates, keys and credentials for calls to servers outside of the mesh. They are read from MeshExternalServices and from the
//! Secrets that those resources name.

use std::{collections::BTreeMap, fmt, sync::Arc};

use ursa_model::kind::{
    common::{DataSourceKind, SecureDataSource},
    function::CloudFunction,
    mesh_external_service::MeshExternalService,
};
use ursa_pki::TrustBundle;
use ursa_policy::ParsedResource;
use ursa_state::StoreView;

use super::{CloudCredentials, ResourcesByName};
use crate::{authority, external_sources::FileOrEnvContents};

/// The TLS material and credentials of one external service.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ExternalServiceSecrets {
    /// CA certificates that verify the server, PEM.
    pub authorities: Option<String>,
    /// Client certificate and key, PEM.
    pub client: Option<(String, String)>,
    /// Credentials for calling a cloud function, if the external service names a Secret that holds them.
    pub credentials: Option<CloudCredentials>,
}

impl fmt::Debug for ExternalServiceSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExternalServiceSecrets(***)")
    }
}

/// The TLS material and credentials of each external service that needs them, or the read error, by service name.
pub type SecretsByService = BTreeMap<Arc<str>, Result<ExternalServiceSecrets, String>>;

pub(super) fn all(services: &ResourcesByName<MeshExternalService>, view: &StoreView) -> SecretsByService {
    let needs_some = |service: &MeshExternalService| service.enabled_tls().is_some() || service.extension.is_some();
    let chosen = services.iter().filter(|(_, service)| needs_some(&service.spec));
    chosen.map(|(name, service)| (name.clone(), of(service, view))).collect()
}

fn credentials(service: &ParsedResource<MeshExternalService>, view: &StoreView) -> Result<Option<CloudCredentials>, String> {
    let Some(Ok(CloudFunction {
        cloud, secret: Some(name), ..
    })) = service.spec.function()
    else {
        return Ok(None);
    };
    let text = authority::secret_text(&name, service.resource.mesh(), view)?;
    CloudCredentials::parse(&cloud, &text)
        .map(Some)
        .map_err(|form| format!("Secret {name} must hold {form}"))
}

fn of(service: &ParsedResource<MeshExternalService>, view: &StoreView) -> Result<ExternalServiceSecrets, String> {
    let credentials = credentials(service, view)?;
    // Calls to a cloud function always use TLS.
    let tls = service
        .spec
        .tls
        .as_ref()
        .filter(|tls| tls.enabled || service.spec.function().is_some());
    let Some(verification) = tls.and_then(|tls| tls.verification.as_ref()) else {
        return Ok(ExternalServiceSecrets {
            credentials,
            ..ExternalServiceSecrets::default()
        });
    };
    let read = |field: &str, source: &Option<SecureDataSource>| {
        let text = source.as_ref().map(|source| text(service, source, view)).transpose();
        text.map_err(|why| format!("tls.verification.{field}: {why}"))
    };
    let certificates = |field: &str, source: &Option<SecureDataSource>| {
        let pem = read(field, source)?;
        if let Some(pem) = &pem {
            TrustBundle::parse(pem).map_err(|why| format!("tls.verification.{field}: {why}"))?;
        }
        Ok::<_, String>(pem)
    };
    let authorities = certificates("caCert", &verification.ca_cert)?;
    let certificate = certificates("clientCert", &verification.client_cert)?;
    Ok(ExternalServiceSecrets {
        authorities,
        credentials,
        client: certificate.zip(read("clientKey", &verification.client_key)?),
    })
}

fn text(service: &ParsedResource<MeshExternalService>, source: &SecureDataSource, view: &StoreView) -> Result<String, String> {
    if matches!(source.kind, DataSourceKind::File | DataSourceKind::EnvVar) {
        return Err("it is a file or variable of the control plane, which an external service may not read; use a Secret".into());
    }
    let content = authority::content(source, service.resource.mesh(), view, &FileOrEnvContents::new())?;
    String::from_utf8(content).map_err(|_| "it is not text; certificates and keys must be PEM".into())
}
