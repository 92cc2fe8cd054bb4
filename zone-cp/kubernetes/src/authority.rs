//! Keeps the CA of this control plane's server certificate in a Secret, so that the CA outlives the Pod. Proxies get the CA only when they
//! start, and must also trust the Pod that replaces this one. All replicas sign the certificates of their webhooks with it.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Context, Result};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Api, Client, Error,
    api::{ObjectMeta, PostParams},
};
use tracing::warn;
use ursa_plane::ControlPlaneProcess;
use ursa_runtime::{Backoff, error::ErrorChain, fs, lease::Deadline, tasks::TaskExitPolicy, tls::ServerTls};

pub(super) const NAME: &str = "ursa-zone-authority";
const FILES: [&str; 2] = ["ca.crt", "ca.key"];
/// The folder of the webhooks' certificate, within the certificate directory.
const WEBHOOKS: &str = "webhooks";

/// Puts the CA that all replicas share into the certificate directory `dir`, and returns a certificate for the webhooks with these `names`.
/// Each new Pod offers a CA of its own, and the first one wins. Waits while the API server is unreachable.
pub(super) async fn establish(client: &Client, namespace: &str, dir: &Path, names: &[String]) -> Result<ServerTls> {
    let own = dir.join(WEBHOOKS);
    fs::create_dir(dir, 0o700).with_context(|| dir.display().to_string())?;
    // A restarted container must not depend on the API server, which may be unreachable.
    if !is_in(dir) {
        ServerTls::load_or_create(&own, names)?;
        let (secrets, offer) = (Api::namespaced(client.clone(), namespace), read(&own)?);
        write(&get_or_create(&secrets, &offer).await, dir)?;
    }
    write(&read(dir)?, &own)?;
    Ok(ServerTls::load_or_create(&own, names)?)
}

/// Whether an earlier container of this Pod has put the CA into `dir`.
pub(super) fn is_in(dir: &Path) -> bool {
    FILES.iter().all(|name| dir.join(name).exists())
}

/// Stores the CA from `dir` again, if its Secret was deleted while this Pod stood by.
pub(super) fn keep(client: &Client, namespace: &str, dir: &Path, host: &ControlPlaneProcess) -> Result<()> {
    let (secrets, secret) = (Api::namespaced(client.clone(), namespace), read(dir)?);
    host.tasks
        .spawn("kubernetes-authority", TaskExitPolicy::Ignore, |cancel| async move {
            cancel.run_until_cancelled(get_or_create(&secrets, &secret)).await;
        });
    Ok(())
}

/// Returns the stored Secret, which is `offer` if there was none. Retries until it succeeds.
async fn get_or_create(secrets: &Api<Secret>, offer: &Secret) -> Secret {
    let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
    loop {
        let stored = match secrets.get_opt(NAME).await.transpose() {
            Some(found) => found,
            None => secrets.create(&PostParams::default(), offer).await,
        };
        match stored {
            Ok(secret) => return secret,
            Err(Error::Api(status)) if status.is_already_exists() => {}
            Err(error) => warn!(error = %ErrorChain(&error), "Secret {NAME} cannot be read or written: trying again"),
        }
        Deadline::after(backoff.next_delay()).passed().await;
    }
}

fn read(dir: &Path) -> Result<Secret> {
    let mut data = BTreeMap::new();
    for name in FILES {
        let path = dir.join(name);
        let bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        data.insert(name.to_owned(), ByteString(bytes));
    }
    Ok(Secret {
        metadata: ObjectMeta {
            name: Some(NAME.to_owned()),
            ..ObjectMeta::default()
        },
        data: Some(data),
        ..Secret::default()
    })
}

fn write(secret: &Secret, dir: &Path) -> Result<()> {
    fs::create_dir(dir, 0o700).with_context(|| dir.display().to_string())?;
    for name in FILES {
        let found = secret.data.as_ref().and_then(|data| data.get(name));
        let ByteString(bytes) = found.with_context(|| format!("Secret {NAME} has no {name}: delete it for a new CA"))?;
        let path = dir.join(name);
        fs::write_atomic(&path, bytes, fs::PRIVATE).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::watch::tests::client;

    #[tokio::test(start_paused = true)]
    async fn replica_that_loses_the_race_takes_the_winners_ca_and_keeps_it_over_a_restart() {
        let [winner, loser] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let names = ["ursa-webhooks.ursa-system.svc".to_owned()];
        let first = ServerTls::load_or_create(winner.path(), &names).unwrap();
        let failure = |code: u16, reason: &str| (code, json!({"status": "Failure", "reason": reason, "code": code}).to_string());
        let stored = (200, json!(read(winner.path()).unwrap()).to_string());
        let race = vec![
            failure(403, "Forbidden"),
            failure(404, "NotFound"),
            failure(409, "AlreadyExists"),
            stored,
        ];
        for answers in [race, Vec::new()] {
            let tls = establish(&client(answers), "ursa-system", loser.path(), &names).await.unwrap();
            assert_eq!(tls.ca_pem(), first.ca_pem());
            assert_eq!(read(loser.path()).unwrap(), read(winner.path()).unwrap());
        }
    }
}
