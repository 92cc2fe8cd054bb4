//! Ties a proxy's certificates to its token, so that revoking the token revokes them too, without a record of certificates.
//!
//! A certificate's subject has a digest of the token's id. For each token that it revokes, the API also adds entries
//! `identity:DIGEST:PATH` to the list of revocations. They name the SPIFFE IDs whose open connections must close. Kuma reads them as
//! ids that no token has.
use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

use super::{Revocations, stored::MAX_ID_BYTES};

const IDENTITY: &str = "identity:";
/// The path in an entry whose token may have got any SPIFFE ID.
const ANY_PATH: &str = "*";

/// A digest of a token's id, which the token's certificates carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenDigest(u64);

impl TokenDigest {
    /// Returns the digest for the token with this id.
    pub fn of(id: &str) -> Self {
        let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = Sha256::digest(id).into();
        Self(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
    }

    /// Returns the organizational unit in a certificate's subject.
    pub(crate) fn unit(self) -> String {
        format!("token-{:016x}", self.0)
    }

    /// Returns the start of the [subject](crate::subject) of the token's certificates. It has the same length for every token.
    pub fn subject(self) -> String {
        format!("OU={}", self.unit())
    }

    fn entry(self, path: &str) -> String {
        format!("{IDENTITY}{:016x}:{path}", self.0)
    }
}

impl Revocations {
    /// Returns the digests of the revoked tokens.
    pub fn digests(&self) -> impl Iterator<Item = TokenDigest> {
        let is_id = |entry: &&String| !entry.starts_with(IDENTITY) && !super::SigningKeyMarker::is_entry(entry);
        self.0.iter().filter(is_id).map(|id| TokenDigest::of(id))
    }

    /// Records the paths of the SPIFFE IDs that a revoked token may have got. Without `paths`, it may have got any. A second call for the
    /// same token does nothing, so that a repeated revocation closes no connection.
    pub fn add_identities(&mut self, id: &str, paths: &BTreeSet<String>) {
        let token = TokenDigest::of(id);
        if self.identities().any(|(_, known)| known == token) {
            return;
        }
        let entries = Vec::from_iter(paths.iter().map(|path| token.entry(path)));
        let fits = |entry: &String| entry.len() <= MAX_ID_BYTES && entry.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
        if !entries.is_empty() && entries.iter().all(fits) {
            self.0.extend(entries);
        } else {
            self.0.insert(token.entry(ANY_PATH));
        }
    }

    /// Yields each path that [`Self::add_identities`] has recorded, with its token. `None` stands for any path.
    pub fn identities(&self) -> impl Iterator<Item = (Option<&str>, TokenDigest)> {
        self.0.iter().filter_map(|entry| {
            let (digest, path) = entry.strip_prefix(IDENTITY)?.split_once(':')?;
            let token = TokenDigest(u64::from_str_radix(digest, 16).ok()?);
            Some(((path != ANY_PATH).then_some(path), token))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::TokenSecretFamily;

    #[test]
    fn subject_of_a_token_is_the_same_in_all_releases() {
        assert_eq!(TokenDigest::of("abc").subject(), "OU=token-ba7816bf8f01cfea");
    }

    #[test]
    fn identities_are_recorded_once_in_a_list_that_stays_valid() {
        let mut list = Revocations::parse("a,b,c,removed-key:00,leaked-key:00");
        list.add_identities("a", &["/workload/web".to_owned()].into());
        list.add_identities("a", &BTreeSet::new());
        list.add_identities("b", &["/short".to_owned(), "/long".repeat(60)].into());
        let (family, text) = (TokenSecretFamily::dataplane("m"), list.to_text());
        family.check(family.revocations(), text.as_bytes()).unwrap();

        let (list, [a, b, c]) = (Revocations::parse(&text), ["a", "b", "c"].map(TokenDigest::of));
        assert_eq!(Vec::from_iter(list.digests()), [a, b, c]);
        assert_eq!(
            BTreeSet::from_iter(list.identities()),
            [(Some("/workload/web"), a), (None, b)].into()
        );
    }
}
