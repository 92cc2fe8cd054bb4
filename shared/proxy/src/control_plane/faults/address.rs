//! Notices that the machine lacks the address at which its Dataplane takes calls, as after a new DHCP lease. A transparent proxy opens no
//! socket at that address, so Envoy does not notice.
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};

use serde_json::Value;
use tracing::{info, warn};

/// The address of a Dataplane's inbounds.
pub(super) struct OwnAddress {
    ip: IpAddr,
    is_lost: bool,
}

impl OwnAddress {
    /// Reads the address from a Dataplane's JSON. Returns `None` for a host name, and if an inbound has another address, as behind NAT.
    pub(super) fn of(dataplane: &str) -> Option<Self> {
        let dataplane: Value = serde_json::from_str(dataplane).ok()?;
        let address = dataplane.pointer("/networking/address")?;
        let inbounds = dataplane.pointer("/networking/inbound")?.as_array()?;
        let is_used = !inbounds.is_empty()
            && inbounds
                .iter()
                .all(|inbound| inbound.get("address").is_none_or(|own| own == address));
        let ip = address.as_str()?.parse().ok()?;
        is_used.then_some(Self { ip, is_lost: false })
    }

    /// Returns whether the machine lacks the address now, and logs a change. It sends nothing. Source: `EADDRNOTAVAIL` in bind(2).
    pub(super) fn check(&mut self) -> bool {
        let is_lost = UdpSocket::bind((self.ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
        match (std::mem::replace(&mut self.is_lost, is_lost), is_lost) {
            (false, true) => {
                warn!(address = %self.ip, "calls cannot arrive: this machine does not have the Dataplane's networking.address")
            }
            (true, false) => info!(address = %self.ip, "this machine has the Dataplane's address again"),
            _ => {}
        }
        is_lost
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lost_address_is_reported_only_if_inbounds_bind_it() {
        for (address, inbounds, is_lost) in [
            ("203.0.113.9", json!([{"port": 80}]), true),
            ("127.0.0.1", json!([{"port": 80}]), false),
            ("203.0.113.9", json!([]), false),
            ("203.0.113.9", json!([{"port": 80, "address": "0.0.0.0"}]), false),
            ("web.example", json!([{"port": 80}]), false),
        ] {
            let dataplane = json!({"networking": {"address": address, "inbound": inbounds}}).to_string();
            assert_eq!(
                OwnAddress::of(&dataplane).is_some_and(|mut own| own.check()),
                is_lost,
                "{dataplane}"
            );
        }
    }
}
