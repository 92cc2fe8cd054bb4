//! Asks cert-manager to sign a CA, with a CertificateRequest in the zone's namespace. Source: cert-manager,
//! `pkg/apis/certmanager/v1/types_certificaterequest.go`.

use std::{pin::pin, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use futures::TryStreamExt;
use k8s_openapi::ByteString;
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, PostParams, WatchEvent, WatchParams},
};
use serde::Deserialize;
use serde_json::json;
use ursa_model::kind::signed_ca::IssuerRef;
use ursa_runtime::{error::ErrorChain, lease::within};

use crate::gateway_api;

/// Timeout of each step for a CertificateRequest: creating it, waiting for cert-manager to sign it, and deleting it. The timeout is too
/// short to wait for manual approval.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Why cert-manager has signed nothing.
#[derive(Debug, thiserror::Error)]
pub enum CertManagerSignError {
    #[error("the cluster's API does not answer")]
    Timeout,
    #[error("{}", explain(.0))]
    Api(Box<Error>),
    #[error("cert-manager refuses: {0}")]
    Refused(String),
    #[error("cert-manager does not sign: {0}")]
    Pending(String),
    #[error("no issuer takes the CertificateRequest: check kind and group of issuerRef")]
    NoIssuer,
    #[error("nobody approves the CertificateRequest: check that cert-manager runs, and its approval policy")]
    NotApproved,
}

/// The status of a CertificateRequest.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    certificate: Option<ByteString>,
    ca: Option<ByteString>,
    conditions: Vec<Condition>,
}

/// A condition of a CertificateRequest. Unlike in Kubernetes' own type, all fields are optional.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    reason: String,
    message: Option<String>,
}

/// A client of cert-manager.
#[derive(Clone)]
pub struct CertManager {
    requests: Api<DynamicObject>,
    kind: ApiResource,
}

impl CertManager {
    pub(super) fn new(client: &Client, namespace: &str) -> Self {
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "CertificateRequest"));
        Self {
            requests: Api::namespaced_with(client.clone(), namespace, &kind),
            kind,
        }
    }

    /// Requests a signature. Returns the signed certificate and its chain, as PEM.
    ///
    /// # Errors
    /// A message that says why nothing was signed. It quotes cert-manager's reason, if there is one.
    pub async fn sign(&self, issuer: &IssuerRef, csr_pem: &str, lifetime: Duration) -> Result<String, CertManagerSignError> {
        let spec = json!({
            "request": STANDARD.encode(csr_pem),
            "isCA": true,
            "usages": ["cert sign", "crl sign"],
            "duration": format!("{}s", lifetime.as_secs()),
            "issuerRef": issuer,
        });
        let mut request = DynamicObject::new("", &self.kind).data(json!({"spec": spec}));
        (request.metadata.name, request.metadata.generate_name) = (None, Some("ursa-zone-ca-".to_owned()));
        let created = within(STEP_TIMEOUT, self.requests.create(&PostParams::default(), &request)).await;
        let failed = |error| CertManagerSignError::Api(Box::new(error));
        let created = created.map_err(|_| CertManagerSignError::Timeout)?.map_err(failed)?;
        let mut status = Status::default();
        let watched = within(STEP_TIMEOUT, self.follow(&created, &mut status)).await;
        // A failed deletion is harmless: the request contains no secret.
        let _ = within(STEP_TIMEOUT, self.requests.delete(&created.name_any(), &DeleteParams::default())).await;
        watched.unwrap_or(Ok(())).map_err(failed)?;
        outcome(&status).unwrap_or_else(|| Err(pending(&status)))
    }

    /// Watches the request, and updates `status` until the request is signed or refused.
    async fn follow(&self, request: &DynamicObject, status: &mut Status) -> Result<(), Error> {
        let named = WatchParams::default().fields(&format!("metadata.name={}", request.name_any()));
        let version = request.resource_version().unwrap_or_default();
        let mut events = pin!(self.requests.watch(&named, &version).await?);
        while outcome(status).is_none() {
            match events.try_next().await? {
                Some(WatchEvent::Added(object) | WatchEvent::Modified(object)) => *status = gateway_api::status(&object),
                Some(WatchEvent::Bookmark(_)) => {}
                Some(WatchEvent::Deleted(_) | WatchEvent::Error(_)) | None => break,
            }
        }
        Ok(())
    }
}

fn explain(error: &Error) -> String {
    match error {
        Error::Api(status) if status.code == 404 => "the cluster has no CertificateRequests: install cert-manager".to_owned(),
        Error::Api(status) if status.code == 403 => format!(
            "the zone may not ask cert-manager: {}. If it lacks the permission, set the chart's certManager.enabled",
            status.message
        ),
        Error::Api(status) => format!("the cluster refuses the CertificateRequest: {}", status.message),
        other => format!("the cluster's API fails: {}", ErrorChain(other)),
    }
}

fn condition<'a>(status: &'a Status, kind: &str) -> Option<&'a Condition> {
    status.conditions.iter().find(|condition| condition.kind == kind)
}

/// Returns the certificate or the refusal in a request's status, or `None` while cert-manager has not decided.
fn outcome(status: &Status) -> Option<Result<String, CertManagerSignError>> {
    let pem = |field: &Option<ByteString>| String::from_utf8(field.clone()?.0).ok();
    if let Some(certificate) = pem(&status.certificate) {
        return Some(Ok(format!("{certificate}\n{}", pem(&status.ca).unwrap_or_default())));
    }
    let mut refusals = ["Denied", "InvalidRequest"].into_iter().filter_map(|kind| condition(status, kind));
    let failed = condition(status, "Ready").filter(|ready| ready.reason == "Failed");
    let refusal = refusals.find(|refusal| refusal.status == "True").or(failed)?;
    Some(Err(CertManagerSignError::Refused(refusal.message.clone().unwrap_or_default())))
}

fn pending(status: &Status) -> CertManagerSignError {
    let message = condition(status, "Ready").and_then(|ready| ready.message.clone());
    match condition(status, "Approved") {
        Some(_) => message.map_or(CertManagerSignError::NoIssuer, CertManagerSignError::Pending),
        None => CertManagerSignError::NotApproved,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn certificate_request_yields_a_chain_or_a_reason() {
        let outcome = |status: &Value| Some(outcome(&Status::deserialize(status).unwrap())?.map_err(|error| error.to_string()));
        let pending = |status: &Value| pending(&Status::deserialize(status).unwrap()).to_string();
        let with = |conditions: Value| json!({"conditions": conditions});
        let approved = json!({"type": "Approved", "status": "True"});
        let ready = |reason: &str| json!({"type": "Ready", "status": "False", "reason": reason, "message": "no such issuer"});
        let waiting = with(json!([approved, ready("Pending")]));
        assert_eq!(outcome(&waiting), None);
        assert!(pending(&waiting).ends_with("no such issuer") && pending(&json!({})).starts_with("nobody approves"));
        assert!(outcome(&with(json!([approved, ready("Failed")]))).unwrap().is_err());
        let denied = with(json!([{"type": "Denied", "status": "True", "message": "no CAs"}]));
        assert_eq!(outcome(&denied), Some(Err("cert-manager refuses: no CAs".to_owned())));
        let signed = json!({"certificate": STANDARD.encode("own"), "ca": STANDARD.encode("root")});
        assert_eq!(outcome(&signed), Some(Ok("own\nroot".to_owned())));
    }
}
