//! Applies a policy to a percentage of a zone's proxies. During a rollout wave below 100 %, the zone has both the old and the new version of each policy. A
//! label says which proxies each version applies to.
//!
//! Each proxy gets a number from 0 to 99, from a hash of its name. So every control plane selects the same proxies, and a 50 % wave includes those of a 10 %
//! wave.

use std::{fmt, str::FromStr};

use sha2::{Digest, Sha256};

pub use crate::kind::rollout::FULL_PERCENT;
use crate::{Resource, labels::K8S_NAMESPACE};

/// The policy label that limits a policy to some proxies. `in-10` applies the policy to 10 % of the proxies, and `out-10` to the other 90 %.
pub const LABEL: &str = "ursa.io/rollout-share";

/// The value of [`LABEL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutShare {
    In(u8),
    Out(u8),
}

impl RolloutShare {
    /// The share of proxies that a policy applies to. `None` means all proxies.
    pub fn of(policy: &Resource) -> Option<Self> {
        policy.label(LABEL)?.parse().ok()
    }

    pub fn contains(self, dataplane: &Resource) -> bool {
        match self {
            Self::In(0) => false,
            Self::In(percent) => percent >= FULL_PERCENT || number(dataplane) < percent,
            Self::Out(percent) => !Self::In(percent).contains(dataplane),
        }
    }
}

/// Returns the proxy's rollout bucket, from 0 to 99. It hashes the display name and namespace, because the stored name has a suffix at the
/// global control plane but not in the zone.
fn number(dataplane: &Resource) -> u8 {
    let name = format!(
        "{}.{}",
        dataplane.display_name(),
        dataplane.label(K8S_NAMESPACE).unwrap_or_default()
    );
    let [a, b, c, d, ..]: [u8; 32] = Sha256::digest(name).into();
    u8::try_from(u32::from_be_bytes([a, b, c, d]) % u32::from(FULL_PERCENT)).unwrap_or(0)
}

impl fmt::Display for RolloutShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::In(percent) => write!(f, "in-{percent}"),
            Self::Out(percent) => write!(f, "out-{percent}"),
        }
    }
}

impl FromStr for RolloutShare {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.split_once('-').map(|(side, percent)| (side, percent.parse())) {
            Some(("in", Ok(percent))) => Ok(Self::In(percent)),
            Some(("out", Ok(percent))) => Ok(Self::Out(percent)),
            _ => Err(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Kind, Labels, ResourceKey, labels::DISPLAY_NAME};

    fn dataplane(stored: &str, name: &str) -> Resource {
        let labels = Labels::from([(DISPLAY_NAME.to_owned(), name.to_owned())]);
        Resource::unstored(ResourceKey::new(Kind::Dataplane, "default", stored).unwrap(), labels, json!({}))
    }

    #[test]
    fn share_partitions_proxies_and_is_stable_as_it_grows() {
        let mut inside = 0;
        for name in (0..1000).map(|n| format!("web-{n}")) {
            let (in_zone, at_global) = (dataplane(&name, &name), dataplane(&format!("{name}-suffix"), &name));
            let is_in = RolloutShare::In(10).contains(&in_zone);
            assert_eq!(RolloutShare::In(10).contains(&at_global), is_in);
            assert_eq!(RolloutShare::Out(10).contains(&in_zone), !is_in);
            assert!(!is_in || RolloutShare::In(50).contains(&in_zone));
            assert!(RolloutShare::In(FULL_PERCENT).contains(&in_zone) && !RolloutShare::In(0).contains(&in_zone));
            inside += usize::from(is_in);
        }
        assert!((70..130).contains(&inside), "{inside}");
    }

    #[test]
    fn share_label_round_trips() {
        for share in [RolloutShare::In(1), RolloutShare::Out(99)] {
            assert_eq!(share.to_string().parse(), Ok(share));
        }
        assert!(
            ["", "in", "in-x", "half-50"]
                .iter()
                .all(|text| text.parse::<RolloutShare>().is_err())
        );
    }
}
