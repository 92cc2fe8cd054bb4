//! The hash suffix in the names of synced resources. Source: Kuma, `pkg/kds/hash` (64-bit FNV-1a, Kubernetes' safe encoding).
//!
//! The encoding maps "0" and "f" to the same letter, so different hashes can give the same suffix. Do not fix this: the suffix must equal Kuma's.

/// Longest name a resource may have, in bytes (a Kubernetes object name).
pub const MAX_NAME: usize = 253;
/// Length of the suffix: a `-` and 16 characters.
const SUFFIX: usize = 17;
/// Kubernetes' alphabet without vowels and look-alikes.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns `<name cut to 236 bytes>-<16 characters>`. The characters encode the FNV-1a hash of the mesh, the name and each extra value. `extra` holds the
/// resource's zone and Kubernetes namespace, if it has those labels.
pub fn hashed(mesh: &str, name: &str, extra: &[&str]) -> String {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for part in [mesh, name].into_iter().chain(extra.iter().copied()) {
        for byte in part.bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
    let cut = cut(name);
    let mut out = String::with_capacity(cut.len() + SUFFIX);
    out.push_str(cut);
    out.push('-');
    for c in format!("{hash:016x}").bytes() {
        out.push(char::from(ALPHABET[usize::from(c) % ALPHABET.len()]));
    }
    out
}

/// Truncates a name to leave room for the suffix.
fn cut(name: &str) -> &str {
    let mut end = name.len().min(MAX_NAME - SUFFIX);
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    &name[..end]
}

/// Whether `stored` could be the result of [`hashed`] for `name`. Use it when the mesh, zone or namespace is unknown.
pub fn is_hashed_from(stored: &str, name: &str) -> bool {
    let suffix = stored.strip_prefix(cut(name)).and_then(|rest| rest.strip_prefix('-'));
    suffix.is_some_and(|suffix| suffix.len() == SUFFIX - 1 && suffix.bytes().all(|c| ALPHABET.contains(&c)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashed_names_match_published_vectors() {
        for (mesh, name, extra, want) in [
            (
                "default",
                "default-timeout-global",
                vec![],
                "default-timeout-global-54dbd4c66zwbcf9c",
            ),
            ("default", "redis-zone-1", vec!["zone-1"], "redis-zone-1-2v6wfvvcvbc9f55d"),
            ("default", "redis-zone-2", vec!["zone-2"], "redis-zone-2-ff29vc4685c6f594"),
            (
                "default",
                "default-timeout-zone-1",
                vec!["zone-1"],
                "default-timeout-zone-1-c58w24w4vw27f454",
            ),
            ("default", "backend", vec!["west"], "backend-d49vb4d82969fv4f"),
            ("default", "backend", vec!["east"], "backend-d2622w4zxzdb6cfw"),
            ("default", "zone-ingress", vec!["west"], "zone-ingress-xw2dzb9ccb74x47f"),
            ("default", "zone-ingress", vec!["east"], "zone-ingress-dbfz95298fc5bzzw"),
            ("default", "frontend-1", vec!["east"], "frontend-1-4794zvx24vxdvzb9"),
            ("default", "backend-1", vec!["west"], "backend-1-bv8bz2f55764xz77"),
            ("default", "identity", vec![], "identity-fx89fx8cww447z7x"),
            ("default", "allow-frontend", vec![], "allow-frontend-9586fw9x6wd94z46"),
            ("default", "backend-canary", vec![], "backend-canary-b5xbbx75f4488895"),
            (
                "default",
                "mesh-timeout-all-default",
                vec![],
                "mesh-timeout-all-default-bv8z44b7bzb99xc7",
            ),
            (
                "default",
                "mesh-timeout-to-all-default",
                vec![],
                "mesh-timeout-to-all-default-d22c55fzc2d6cd84",
            ),
            (
                "",
                "synced-universal-mesh-service",
                vec![],
                "synced-universal-mesh-service-46484vczc724vc29",
            ),
        ] {
            assert_eq!(hashed(mesh, name, &extra), want);
        }
    }

    #[test]
    fn long_names_are_cut_to_fit() {
        let name = "a".repeat(300);
        assert_eq!(hashed("m", &name, &[]).len(), MAX_NAME);
        assert!(is_hashed_from(&hashed("m", &name, &[]), &name));
    }

    #[test]
    fn hashed_name_is_matched_to_its_original_name() {
        for extra in [&[][..], &["west"], &["west", "kuma-demo"]] {
            assert!(is_hashed_from(&hashed("default", "web-1", extra), "web-1"), "{extra:?}");
            assert!(!is_hashed_from(&hashed("default", "web-1", extra), "web"), "{extra:?}");
        }
        for other in [
            "web-1",
            "web-1-",
            "web-1-canary",
            "web-1-aaaaaaaaaaaaaaaa",
            "web-1bdb7cxwvf2wcz67b",
            "bdb7cxwvf2wcz67b",
        ] {
            assert!(!is_hashed_from(other, "web-1"), "{other}");
        }
    }
}
