//! The labels and SNIs of hidden zones. A hidden zone opens no port: its ingress keeps tunnels open to the ingress of another zone, its relay.
//!
//! A hidden zone publishes copies of its relay's MeshZoneAddresses with the label [`RELAY`]. A zone that does not know this label treats
//! the copies like any other MeshZoneAddress.

use crate::{Labels, Resource};

/// Label on the ingresses and MeshZoneAddresses of a hidden zone (a zone that opens no port). Its value names the relay: the zone that
/// forwards calls to the hidden zone.
pub const RELAY: &str = "ursa.io/relay";
/// Label of a zone ingress that supports tunnels, which carry calls into a zone that opens no port. Its value is `direct` or
/// [`THROUGH_PROXY`].
pub const TUNNELS: &str = "ursa.io/tunnels";
/// Value of [`TUNNELS`] for an ingress that opens its tunnels to other zones through an HTTP proxy.
pub const THROUGH_PROXY: &str = "proxy";
/// The [ability](crate::kind::dataplane_insight::has_ability) of an ingress whose program takes calls from its Envoy over TCP.
pub const CALLS_OVER_TCP: &str = "ursa.io/tunnel-calls-over-tcp";
/// The variables of that Envoy's environment with the program's address, and with the secret that each connection must bring.
pub const CALLS_ADDRESS_VARIABLE: &str = "URSA_CALLS_ADDRESS";
pub const CALLS_SECRET_VARIABLE: &str = "URSA_CALLS_SECRET";
/// Prefix of the MeshZoneAddress labels that hold the SPIFFE IDs of the zone's ingresses. Both ends of a tunnel publish these labels: the
/// hidden zone and its relay zone.
pub const INGRESS_IDS: &str = "ursa.io/ingress-ids-";
/// Maximum total length of the SPIFFE IDs that a MeshZoneAddress publishes in its labels, including the spaces that separate the IDs.
pub const MAX_IDS_LENGTH: usize = 16 * BYTES_PER_LABEL;
/// Number of bytes of the SPIFFE IDs that fit into one label. A label value has at most 63 characters and no slash, so the IDs are written
/// in hexadecimal.
const BYTES_PER_LABEL: usize = 31;

/// Encodes these SPIFFE IDs as labels for a MeshZoneAddress. Returns no labels if the total length of the IDs exceeds [`MAX_IDS_LENGTH`].
pub fn id_labels(ids: &[String]) -> Labels {
    let text = Some(ids.join(" ")).filter(|text| text.len() <= MAX_IDS_LENGTH).unwrap_or_default();
    let label = |(number, part): (usize, &[u8])| {
        let digits = part.iter().map(|byte| format!("{byte:02x}"));
        (format!("{INGRESS_IDS}{number}"), digits.collect())
    };
    (1..).zip(text.as_bytes().chunks(BYTES_PER_LABEL)).map(label).collect()
}

/// Decodes the ingresses' SPIFFE IDs from the labels of a MeshZoneAddress. Returns an empty list if the labels are invalid.
pub fn ingress_ids(address: &Resource) -> Vec<String> {
    let parts = (1..=MAX_IDS_LENGTH / BYTES_PER_LABEL).map_while(|number| address.label(&format!("{INGRESS_IDS}{number}")));
    let digits: String = parts.collect();
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let is_id = |id: &&str| id.starts_with("spiffe://") && id.bytes().all(|byte| byte.is_ascii_graphic());
    text.split(' ').filter(is_id).map(str::to_owned).collect()
}

/// Appends the name of a hidden zone (a zone that opens no port) to an SNI that contains no zone. The relay zone reads this name to decide
/// where to forward the call.
pub fn sni_via(sni: &str, zone: &str) -> String {
    format!("{sni}.{zone}.via")
}

/// Returns the SNI with which a hidden zone (a zone that opens no port) opens a tunnel to its relay zone.
pub fn tunnel_sni(zone: &str) -> String {
    format!("{zone}.tunnel")
}

/// Returns the SNI of a probe connection to a hidden zone. The zone's ingress responds with one byte.
pub fn probe_sni(zone: &str) -> String {
    sni_via("probe", zone)
}

/// Returns the destination zone in the SNI of a call. The zone is either the suffix that [`sni_via`] adds, or a part of a MeshService's
/// SNI. A MeshService's SNI may begin with an instance id.
pub fn zone_of_sni(sni: &str) -> Option<&str> {
    let parts: Vec<&str> = sni.split('.').collect();
    match parts[..] {
        ["sni", "msvc", _, zone, _, _] | ["sni", "msvc", _, zone, _, _, _] => Some(zone),
        [_, "sni", "msvc", _, zone, _, _] | [_, "sni", "msvc", _, zone, _, _, _] => Some(zone),
        [.., _, zone, "via"] => Some(zone),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, ResourceKey, labels};

    fn address(labels: Labels) -> Resource {
        let key = ResourceKey::new(Kind::MeshZoneAddress, "default", "a").unwrap();
        Resource::unstored(key, labels, serde_json::Value::Null)
    }

    #[test]
    fn ingress_ids_round_trip_through_valid_labels() {
        let ids = [
            "spiffe://default.shop.mesh.local/ns/ursa-system/sa/ursa-zone-ingress",
            "spiffe://a/b_",
        ]
        .map(str::to_owned);
        let mut published = id_labels(&ids);
        assert!(published.values().all(|value| labels::is_label_value(value)));
        assert_eq!(ingress_ids(&address(published.clone())), ids);
        published.insert(format!("{INGRESS_IDS}1"), "7".into());
        assert!(ingress_ids(&address(published)).is_empty());
        assert!(id_labels(&["x".repeat(MAX_IDS_LENGTH + 1)]).is_empty());
    }

    #[test]
    fn sni_names_its_zone() {
        for (sni, zone) in [
            ("sni.msvc.default.shop.web.http", Some("shop")),
            ("a1.sni.msvc.default.shop.team.web.80", Some("shop")),
            ("sni.msvc.default.shop.web.via", Some("shop")),
            ("a1.sni.mzsvc.default.web.http.shop.via", Some("shop")),
            (&probe_sni("shop"), Some("shop")),
            ("sni.mzsvc.default.web.http", None),
            ("via", None),
            ("", None),
        ] {
            assert_eq!(zone_of_sni(sni), zone, "{sni}");
        }
    }
}
