//! Certificates, keys and credentials for calls to servers outside of the mesh. They are read from MeshExternalServices and from the
//! Secrets that those resources name.

use std::{collections::BTreeMap, fmt, sync::Arc};

use ursa_model::kind::{
    common::{DataSourceKind, SecureDataSource},
    function::Function,
    mesh_external_service::MeshExternalService,
};
use ursa_pki::Bundle;
use ursa_policy::Parsed;
use ursa_state::View;

use super::{ByName, Credentials};
use crate::{authority, external_sources::ExternalData};

/// The TLS material and credentials of one external service.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Material {
    /// CA certificates that verify the server, PEM.
    pub authorities: Option<String>,
    /// Client certificate and key, PEM.
    pub client: Option<(String, String)>,
    /// Credentials for calling a cloud function, if the external service names a Secret that holds them.
    pub credentials: Option<Credentials>,
}

impl fmt::Debug for Material {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Material(***)")
    }
}

/// The TLS material and credentials of each external service that needs them, or the read error, by service name.
pub type Materials = BTreeMap<Arc<str>, Result<Material, String>>;

pub(super) fn all(services: &ByName<MeshExternalService>, view: &View) -> Materials {
    let needs_some = |service: &MeshExternalService| service.enabled_tls().is_some() || service.extension.is_some();
    let chosen = services.iter().filter(|(_, service)| needs_some(&service.spec));
    chosen.map(|(name, service)| (name.clone(), of(service, view))).collect()
}

fn credentials(service: &Parsed<MeshExternalService>, view: &View) -> Result<Option<Credentials>, String> {
    let Some(Ok(Function {
        cloud, secret: Some(name), ..
    })) = service.spec.function()
    else {
        return Ok(None);
    };
    let text = authority::secret_text(&name, service.resource.mesh(), view)?;
    Credentials::parse(&cloud, &text)
        .map(Some)
        .map_err(|form| format!("Secret {name} must hold {form}"))
}

fn of(service: &Parsed<MeshExternalService>, view: &View) -> Result<Material, String> {
    let credentials = credentials(service, view)?;
    // Calls to a cloud function always use TLS.
    let tls = service
        .spec
        .tls
        .as_ref()
        .filter(|tls| tls.enabled || service.spec.function().is_some());
    let Some(verification) = tls.and_then(|tls| tls.verification.as_ref()) else {
        return Ok(Material {
            credentials,
            ..Material::default()
        });
    };
    let read = |field: &str, source: &Option<SecureDataSource>| {
        let text = source.as_ref().map(|source| text(service, source, view)).transpose();
        text.map_err(|why| format!("tls.verification.{field}: {why}"))
    };
    let certificates = |field: &str, source: &Option<SecureDataSource>| {
        let pem = read(field, source)?;
        if let Some(pem) = &pem {
            Bundle::parse(pem).map_err(|why| format!("tls.verification.{field}: {why}"))?;
        }
        Ok::<_, String>(pem)
    };
    let authorities = certificates("caCert", &verification.ca_cert)?;
    let certificate = certificates("clientCert", &verification.client_cert)?;
    Ok(Material {
        authorities,
        credentials,
        client: certificate.zip(read("clientKey", &verification.client_key)?),
    })
}

fn text(service: &Parsed<MeshExternalService>, source: &SecureDataSource, view: &View) -> Result<String, String> {
    if matches!(source.kind, DataSourceKind::File | DataSourceKind::EnvVar) {
        return Err("it is a file or variable of the control plane, which an external service may not read; use a Secret".into());
    }
    let content = authority::content(source, service.resource.mesh(), view, &ExternalData::new())?;
    String::from_utf8(content).map_err(|_| "it is not text; certificates and keys must be PEM".into())
}
