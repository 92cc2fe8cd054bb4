//! Asks cert-manager to sign a CA, with a CertificateRequest in the zone's namespace. Source: cert-manager,
//! `pkg/apis/certmanager/v1/types_certificaterequest.go`.

use std::{pin::pin, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use futures::TryStreamExt;
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, PostParams, WatchEvent, WatchParams},
};
use serde_json::{Value, json};
use ursa_model::kind::signed_ca::IssuerRef;
use ursa_runtime::{error::Chain, lease::within};

/// Timeout of each step for a CertificateRequest: creating it, waiting for cert-manager to sign it, and deleting it. The timeout is too
/// short to wait for manual approval.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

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
    pub async fn sign(&self, issuer: &IssuerRef, csr_pem: &str, lifetime: Duration) -> Result<String, String> {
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
        let created = created.map_err(|_| "the cluster's API does not answer")?.map_err(explain)?;
        let mut status = Value::Null;
        let watched = within(STEP_TIMEOUT, self.follow(&created, &mut status)).await;
        // A failed deletion is harmless: the request contains no secret.
        let _ = within(STEP_TIMEOUT, self.requests.delete(&created.name_any(), &DeleteParams::default())).await;
        watched.unwrap_or(Ok(())).map_err(explain)?;
        outcome(&status).unwrap_or_else(|| Err(pending(&status)))
    }

    /// Watches the request, and updates `status` until the request is signed or refused.
    async fn follow(&self, request: &DynamicObject, status: &mut Value) -> Result<(), Error> {
        let named = WatchParams::default().fields(&format!("metadata.name={}", request.name_any()));
        let version = request.resource_version().unwrap_or_default();
        let mut events = pin!(self.requests.watch(&named, &version).await?);
        while outcome(status).is_none() {
            match events.try_next().await? {
                Some(WatchEvent::Added(object) | WatchEvent::Modified(object)) => status.clone_from(&object.data["status"]),
                Some(WatchEvent::Bookmark(_)) => {}
                Some(WatchEvent::Deleted(_) | WatchEvent::Error(_)) | None => break,
            }
        }
        Ok(())
    }
}

fn explain(error: Error) -> String {
    match error {
        Error::Api(status) if status.code == 404 => "the cluster has no CertificateRequests: install cert-manager".to_owned(),
        Error::Api(status) if status.code == 403 => format!(
            "the zone may not ask cert-manager: {}. If it lacks the permission, set the chart's certManager.enabled",
            status.message
        ),
        Error::Api(status) => format!("the cluster refuses the CertificateRequest: {}", status.message),
        other => format!("the cluster's API fails: {}", Chain(&other)),
    }
}

fn condition<'a>(status: &'a Value, kind: &str) -> Option<&'a Value> {
    status["conditions"].as_array()?.iter().find(|condition| condition["type"] == kind)
}

/// Returns the certificate or the refusal in a request's status, or `None` while cert-manager has not decided.
fn outcome(status: &Value) -> Option<Result<String, String>> {
    let pem = |field: &str| String::from_utf8(STANDARD.decode(status[field].as_str()?).ok()?).ok();
    if let Some(certificate) = pem("certificate") {
        return Some(Ok(format!("{certificate}\n{}", pem("ca").unwrap_or_default())));
    }
    let mut refusals = ["Denied", "InvalidRequest"].into_iter().filter_map(|kind| condition(status, kind));
    let failed = condition(status, "Ready").filter(|ready| ready["reason"] == "Failed");
    let refusal = refusals.find(|refusal| refusal["status"] == "True").or(failed)?;
    Some(Err(format!(
        "cert-manager refuses: {}",
        refusal["message"].as_str().unwrap_or_default()
    )))
}

fn pending(status: &Value) -> String {
    match (
        condition(status, "Approved"),
        condition(status, "Ready").and_then(|ready| ready["message"].as_str()),
    ) {
        (Some(_), Some(message)) => format!("cert-manager does not sign: {message}"),
        (Some(_), None) => "no issuer takes the CertificateRequest: check kind and group of issuerRef".to_owned(),
        (None, _) => "nobody approves the CertificateRequest: check that cert-manager runs, and its approval policy".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_ends_with_certificates_or_with_the_reason() {
        let with = |conditions: Value| json!({"conditions": conditions});
        let approved = json!({"type": "Approved", "status": "True"});
        let ready = |reason: &str| json!({"type": "Ready", "status": "False", "reason": reason, "message": "no such issuer"});
        let waiting = with(json!([approved, ready("Pending")]));
        assert_eq!(outcome(&waiting), None);
        assert!(pending(&waiting).ends_with("no such issuer") && pending(&Value::Null).starts_with("nobody approves"));
        assert!(outcome(&with(json!([approved, ready("Failed")]))).unwrap().is_err());
        let denied = with(json!([{"type": "Denied", "status": "True", "message": "no CAs"}]));
        assert_eq!(outcome(&denied), Some(Err("cert-manager refuses: no CAs".to_owned())));
        let signed = json!({"certificate": STANDARD.encode("own"), "ca": STANDARD.encode("root")});
        assert_eq!(outcome(&signed), Some(Ok("own\nroot".to_owned())));
    }
}
