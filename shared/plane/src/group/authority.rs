//! Decides which node of the global control plane may write the state that a zone reports: the node that has the zone's newest sync stream.
//! Each node announces its streams to the other nodes; such an announcement is a "claim". A node assumes that it may write until it
//! receives a newer claim.

use tokio::sync::watch;
use ursa_model::ZoneName;
use ursa_state::ObservedWriteAuthority;
use ursa_sync::{KdsStreamClaims, claims::KdsStreamClaim};

/// An [`ObservedWriteAuthority`] that lets this node write a zone's reported state while it has that zone's newest sync stream. Nodes announce their
/// streams to each other as claims.
pub(crate) struct ByClaims {
    claims: KdsStreamClaims,
    own: watch::Receiver<std::sync::Arc<[KdsStreamClaim]>>,
}

impl ByClaims {
    pub(crate) fn new(claims: KdsStreamClaims) -> Self {
        Self { own: claims.own(), claims }
    }
}

impl ObservedWriteAuthority for ByClaims {
    /// Returns the epoch of this node's claim on a zone. A claim announces that a node has a sync stream with the zone. Returns `None` if
    /// this node has no claim, or if another node has a newer one. Claims on the zone-to-global stream are compared. Until that stream
    /// opens, claims on the global-to-zone stream are compared instead.
    fn claimed(&self, zone: &str) -> Option<u64> {
        let mine = self
            .own
            .borrow()
            .iter()
            .filter(|c| c.zone.as_str() == zone)
            .map(|c| c.epoch)
            .max()?;
        let zone: ZoneName = zone.parse().ok()?;
        match self.claims.owner(&zone) {
            Some(newest) if newest.node != *self.claims.node() && newest.epoch > mine => None,
            _ => Some(mine),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ursa_sync::claims::KdsStreamDirection;

    #[test]
    fn newest_stream_holds_the_zone_claim() {
        let (one, two) = (KdsStreamClaims::new("1"), KdsStreamClaims::new("2"));
        let (first, second) = (ByClaims::new(one.clone()), ByClaims::new(two.clone()));
        let east: ZoneName = "east".parse().unwrap();
        assert_eq!(first.claimed("east"), None);
        let down = one.claim(&east, KdsStreamDirection::GlobalToZone, "z", 1).unwrap();
        assert_eq!(first.claimed("east"), Some(down.claim().epoch));
        let up = one.claim(&east, KdsStreamDirection::ZoneToGlobal, "z", 1).unwrap();
        assert_eq!(first.claimed("east"), Some(down.claim().epoch.max(up.claim().epoch)));

        two.learn("1", one.own().borrow().to_vec());
        let taken = two.claim(&east, KdsStreamDirection::ZoneToGlobal, "z", 2).unwrap();
        assert_eq!(second.claimed("east"), Some(taken.claim().epoch));
        assert!(first.claimed("east").is_some(), "it does not know yet");
        one.learn("2", two.own().borrow().to_vec());
        assert_eq!(first.claimed("east"), None);
        drop((down, up));
        assert_eq!(first.claimed("east"), None);
    }
}
