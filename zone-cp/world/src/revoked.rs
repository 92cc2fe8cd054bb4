//! Reads a mesh's lists of revoked proxy tokens, so that called proxies refuse the certificates that those tokens have got.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use sha2::{Digest, Sha256};
use ursa_model::{Kind, kind::secret::Secret};
use ursa_pki::token::{Revocations, TokenDigest, TokenSecretFamily};
use ursa_state::StoreView;

/// The certificates of a mesh's revoked tokens. It is serialized as a hash, because each route of each proxy refers to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RevokedCertificates {
    hash: String,
    /// The starts of the certificates' subjects, sorted.
    #[serde(skip)]
    pub subjects: Vec<String>,
    /// For each path of a SPIFFE ID that a revoked token may have got, a hash that changes with each further such token. `None` stands for
    /// any path.
    #[serde(skip)]
    pub paths: BTreeMap<Option<String>, String>,
}

impl RevokedCertificates {
    /// Reads the global control plane's lists and the zone's own, whose names have a prefix. Returns `None` if no token is revoked.
    pub(crate) fn of(view: &StoreView, mesh: &str) -> Option<Self> {
        let (family, mut all) = (TokenSecretFamily::dataplane(mesh), Revocations::new());
        let secrets = view.list_in(Kind::Secret, mesh).chain(view.list(Kind::GlobalSecret));
        for list in secrets.filter(|secret| family.is_revocation_list(secret.name())) {
            let content = list.spec::<Secret>().ok().and_then(|secret| secret.bytes()).unwrap_or_default();
            all.extend(&Revocations::parse(&String::from_utf8_lossy(&content)));
        }
        let tokens = BTreeSet::from_iter(all.digests());
        let mut by_path = BTreeMap::<Option<String>, BTreeSet<TokenDigest>>::new();
        for (path, token) in all.identities().filter(|(_, token)| tokens.contains(token)) {
            by_path.entry(path.map(str::to_owned)).or_default().insert(token);
        }
        (!tokens.is_empty()).then(|| Self {
            hash: hash(&tokens),
            subjects: tokens.iter().map(|token| token.subject()).collect(),
            paths: by_path.into_iter().map(|(path, tokens)| (path, hash(&tokens))).collect(),
        })
    }
}

fn hash(tokens: &BTreeSet<TokenDigest>) -> String {
    let digest = tokens.iter().fold(Sha256::new(), |all, token| all.chain_update(token.subject()));
    digest.finalize().iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}
