//! The Secret `NAME-cluster`, which all Pods share. It holds the CA and records which Pods bootstrapped the Raft group. The first Pod
//! creates the Secret. Like the volumes, the Secret remains after an uninstall.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Secret;
use time::OffsetDateTime;
use tracing::info;
use ursa_pki::{CaMaterial, node::ClusterCa};

use super::{
    api::{Kubernetes, Texts, text},
    identity::PodIdentity,
    plan::Founding,
};

const CA_CERT: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
const FOUNDERS: &str = "founders";
const FOUNDED: &str = "founded";

/// The content of the Secret that all Pods share: the cluster's CA, and the record of which Pods bootstrap the Raft group.
pub(super) struct Group {
    pub(super) ca: CaMaterial,
    pub(super) founding: Founding,
    secret: Secret,
}

impl Group {
    /// Reads the shared Secret, and creates it if it is missing.
    ///
    /// # Errors
    /// Fails if Kubernetes refuses a request or the Secret is damaged.
    pub(super) async fn load(kubernetes: &Kubernetes, place: &PodIdentity) -> Result<Self> {
        let name = place.group_secret();
        loop {
            if let Some(secret) = kubernetes.secret(&name).await? {
                return Self::read(secret).with_context(|| format!("Secret {name} is damaged; restore its previous content"));
            }
            // The founders are the Pods that bootstrap the Raft group. Their number is the replica count at installation, and never
            // changes.
            let founders = kubernetes.replicas(&place.set()).await?.unwrap_or(1).max(1);
            let ca = ClusterCa::generate(&place.name.parse()?, OffsetDateTime::now_utc())?;
            let founding = Founding {
                founders,
                done: BTreeSet::new(),
            };
            if kubernetes.store(&name, None, texts(&ca, &founding)).await? {
                info!(secret = name, founders, "created the cluster CA");
            }
        }
    }

    fn read(secret: Secret) -> Result<Self> {
        let get = |key: &'static str| text(&secret, key).with_context(|| format!("it has no {key}"));
        let ca = CaMaterial {
            cert_pem: get(CA_CERT)?,
            key_pem: get(CA_KEY)?,
        };
        let founded = text(&secret, FOUNDED).unwrap_or_default();
        let done = founded
            .split(',')
            .map(str::trim)
            .filter(|ordinal| !ordinal.is_empty())
            .map(str::parse);
        let founding = Founding {
            founders: get(FOUNDERS)?.trim().parse().context(FOUNDERS)?,
            done: done.collect::<Result<_, _>>().context(FOUNDED)?,
        };
        Ok(Self { ca, founding, secret })
    }

    /// Records that a Pod's Raft node has joined the Raft group, so that the Pod never bootstraps a second group. Returns `false` if the
    /// caller must retry.
    pub(super) async fn note(&mut self, kubernetes: &Kubernetes, place: &PodIdentity, ordinal: u64) -> Result<bool> {
        if !self.founding.done.insert(ordinal) {
            return Ok(true);
        }
        let texts = texts(&self.ca, &self.founding);
        kubernetes.store(&place.group_secret(), Some(self.secret.clone()), texts).await
    }
}

fn texts(ca: &CaMaterial, founding: &Founding) -> Texts {
    let done: Vec<String> = founding.done.iter().map(u64::to_string).collect();
    let texts = [
        (CA_CERT, ca.cert_pem.clone()),
        (CA_KEY, ca.key_pem.clone()),
        (FOUNDERS, founding.founders.to_string()),
        (FOUNDED, done.join(",")),
    ];
    texts.map(|(key, text)| (key.to_owned(), text)).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    fn secret(texts: Texts) -> Secret {
        let data = texts.into_iter().map(|(key, text)| (key, ByteString(text.into_bytes())));
        Secret {
            data: Some(data.collect()),
            ..Secret::default()
        }
    }

    #[test]
    fn raft_group_secret_round_trips() {
        let ca = ClusterCa::generate(&"ursa".parse().unwrap(), OffsetDateTime::now_utc()).unwrap();
        for done in [&[][..], &[0], &[0, 2]] {
            let founding = Founding {
                founders: 3,
                done: done.iter().copied().collect(),
            };
            let read = Group::read(secret(texts(&ca, &founding))).unwrap();
            assert_eq!((read.founding, read.ca.key_pem == ca.key_pem), (founding, true));
        }
        let mut broken = texts(&ca, &Founding::default());
        broken.remove(CA_KEY);
        let error = Group::read(secret(broken)).err().unwrap();
        assert!(error.to_string().contains("ca.key"), "{error}");
    }
}
