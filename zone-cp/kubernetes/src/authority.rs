//! Keeps the CA of this control plane's server certificate in a Secret, so that the CA outlives the Pod. Proxies get the CA only when they
//! start, and must also trust the Pod that replaces this one.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context, Result};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Api, Client, Error,
    api::{ObjectMeta, PostParams},
};
use tracing::warn;
use ursa_plane::Host;
use ursa_runtime::{Backoff, error::Chain, fs, tasks::OnExit};

const NAME: &str = "ursa-zone-authority";
const FILES: [&str; 2] = ["ca.crt", "ca.key"];

/// Copies the CA from its Kubernetes Secret into the certificate directory `dir`. Does nothing if `dir` already has a CA, or if the Secret
/// does not exist.
pub(super) async fn restore(client: &Client, namespace: &str, dir: &Path) -> Result<()> {
    // A restarted container must not depend on the API server, which may be unreachable.
    if FILES.iter().all(|name| dir.join(name).exists()) {
        return Ok(());
    }
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let found = secrets.get_opt(NAME).await.with_context(|| format!("cannot read Secret {NAME}"))?;
    let Some(data) = found.and_then(|secret| secret.data) else {
        return Ok(());
    };
    fs::create_dir(dir, 0o700).with_context(|| dir.display().to_string())?;
    for name in FILES {
        let ByteString(bytes) = data
            .get(name)
            .with_context(|| format!("Secret {NAME} has no {name}: delete it for a new CA"))?;
        let path = dir.join(name);
        fs::write_atomic(&path, bytes, fs::PRIVATE).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Stores the CA from `dir` in a Kubernetes Secret, unless that Secret already exists. Retries until it succeeds.
pub(super) fn keep(client: &Client, namespace: &str, dir: &Path, host: &Host) -> Result<()> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let mut data = BTreeMap::new();
    for name in FILES {
        let path = dir.join(name);
        let bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        data.insert(name.to_owned(), ByteString(bytes));
    }
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(NAME.to_owned()),
            ..ObjectMeta::default()
        },
        data: Some(data),
        ..Secret::default()
    };
    host.tasks.spawn("kubernetes-authority", OnExit::Ignore, |cancel| async move {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));
        loop {
            match secrets.create(&PostParams::default(), &secret).await {
                Ok(_) => return,
                Err(Error::Api(status)) if status.is_already_exists() => return,
                Err(error) => warn!(error = %Chain(&error), "Secret {NAME} cannot be written: trying again"),
            }
            if !backoff.wait(&cancel).await {
                return;
            }
        }
    });
    Ok(())
}
