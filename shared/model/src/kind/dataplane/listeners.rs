//! Finds the inbounds and outbounds of a Dataplane that get no listener, because something else listens at their address and port. These conflicts
//! are only warnings, because Kuma accepts such a Dataplane (`pkg/core/resources/apis/mesh/dataplane_validator.go`).

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr},
};

use super::Dataplane;

/// The placeholder port of an inbound that has no service. It gets no listener. Source: Kuma, which uses this port because IANA reserves it.
pub const NO_SERVICE_PORT: u32 = 49151;

/// A listening address. Names are not resolved, so two names of one host count as different.
#[derive(Debug, PartialEq)]
enum Address<'a> {
    Ip(IpAddr),
    Name(&'a str),
}

impl<'a> Address<'a> {
    fn of(text: &'a str) -> Self {
        text.parse().map_or(Self::Name(text), Self::Ip)
    }

    fn is_wildcard(&self) -> bool {
        matches!(self, Self::Ip(ip) if ip.is_unspecified())
    }

    /// Whether two listeners would share an address. The wildcard address overlaps with every address.
    fn overlaps(&self, other: &Self) -> bool {
        self == other || self.is_wildcard() || other.is_wildcard()
    }
}

impl fmt::Display for Address<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]"),
            Self::Ip(IpAddr::V4(ip)) => write!(f, "{ip}"),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// An inbound or outbound that has a listener.
struct BoundListener<'a> {
    address: Address<'a>,
    /// Path of the field, such as `networking.outbound[0]`.
    field: String,
    /// Text for warnings that says where the connections to this listener go.
    reaches: &'static str,
}

/// The inbounds and outbounds that have a listener, by port, in the order in which the proxy's listeners are created.
#[derive(Default)]
struct BoundPorts<'a>(BTreeMap<u32, Vec<BoundListener<'a>>>);

impl<'a> BoundPorts<'a> {
    /// Reserves the address and port for a listener. Returns a warning if they are already in use.
    fn take(&mut self, port: u32, new: BoundListener<'a>) -> Option<String> {
        let others = self.0.entry(port).or_default();
        if let Some(other) = others.iter().find(|other| other.address.overlaps(&new.address)) {
            return Some(format!(
                "{} gets no listener: {} is at {}:{port} already, and connections to it reach {}; give one of them another port",
                new.field, other.field, other.address, other.reaches
            ));
        }
        others.push(new);
        None
    }
}

impl Dataplane {
    /// Returns a warning for each inbound and outbound that gets no listener.
    pub fn without_listener(&self) -> Vec<String> {
        let networking = &self.networking;
        let (mut taken, mut found) = (BoundPorts::default(), Vec::new());
        let inbounds = networking.inbound.iter().enumerate();
        for (i, inbound) in inbounds.filter(|(_, inbound)| inbound.port != NO_SERVICE_PORT) {
            let own = Some(inbound.address.as_str()).filter(|own| !own.is_empty());
            let new = BoundListener {
                address: Address::of(own.unwrap_or(&networking.address)),
                field: format!("networking.inbound[{i}]"),
                reaches: "its application",
            };
            if new.address.is_wildcard() {
                let address = &new.address;
                found.push(format!(
                    "{} gets no listener: {address} is not an address that other proxies can connect to; leave it out, or write one that they can",
                    new.field
                ));
            } else {
                found.extend(taken.take(inbound.port, new));
            }
        }
        if self.zone_listeners() != (false, false) {
            if !networking.outbound.is_empty() {
                found.push("networking.outbound has no effect: a zone ingress or egress calls no services".to_owned());
            }
            return found;
        }
        for (i, outbound) in networking.outbound.iter().enumerate() {
            let address = match outbound.address.as_str() {
                "" => Address::Ip(IpAddr::V4(Ipv4Addr::LOCALHOST)),
                given => Address::of(given),
            };
            let new = BoundListener {
                address,
                field: format!("networking.outbound[{i}]"),
                reaches: "its service",
            };
            found.extend(taken.take(outbound.port, new));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn told(address: &str, more: Value) -> Vec<String> {
        let mut networking = json!({ "address": address });
        networking.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value::<Dataplane>(json!({ "networking": networking }))
            .unwrap()
            .without_listener()
    }

    #[test]
    fn listener_address_conflict_names_both_listeners() {
        let inbounds = json!([{"port": 80, "name": "a"}, {"port": 81, "name": "b"}]);
        for (address, more, field, holder, at) in [
            (
                "192.0.2.1",
                json!({"outbound": [{"port": 9000}, {"port": 9001}, {"port": 9000, "address": "127.0.0.1"}]}),
                "networking.outbound[2]",
                "networking.outbound[0]",
                "127.0.0.1:9000",
            ),
            (
                "192.0.2.1",
                json!({"outbound": [{"port": 9000, "address": "::1"}, {"port": 9000, "address": "0:0::1"}]}),
                "networking.outbound[1]",
                "networking.outbound[0]",
                "[::1]:9000",
            ),
            (
                "127.0.0.1",
                json!({"inbound": inbounds, "outbound": [{"port": 81}]}),
                "networking.outbound[0]",
                "networking.inbound[1]",
                "127.0.0.1:81",
            ),
            (
                "192.0.2.1",
                json!({"inbound": inbounds, "outbound": [{"port": 80, "address": "0.0.0.0"}]}),
                "networking.outbound[0]",
                "networking.inbound[0]",
                "192.0.2.1:80",
            ),
            (
                "web.test",
                json!({"inbound": [{"port": 80, "name": "a"}, {"port": 80, "name": "b"}]}),
                "networking.inbound[1]",
                "networking.inbound[0]",
                "web.test:80",
            ),
        ] {
            let told = told(address, more.clone());
            assert_eq!(told.len(), 1, "{more}: {told:?}");
            let begin = format!("{field} gets no listener: {holder} is at {at} already");
            assert!(told[0].starts_with(&begin), "{told:?}");
        }
    }

    #[test]
    fn wildcard_address_and_ingress_outbounds_get_warnings() {
        let wildcard = told("192.0.2.1", json!({"inbound": [{"port": 80, "address": "0.0.0.0"}]}));
        assert!(
            wildcard.len() == 1 && wildcard[0].contains("0.0.0.0 is not an address"),
            "{wildcard:?}"
        );
        let ingress = told(
            "192.0.2.1",
            json!({"listeners": [{"type": "ZoneIngress", "port": 10001}], "outbound": [{"port": 1}, {"port": 1}]}),
        );
        assert!(
            ingress.len() == 1 && ingress[0].contains("a zone ingress or egress calls no services"),
            "{ingress:?}"
        );
        let apart = json!({
            "inbound": [{"port": 80, "name": "a"}, {"port": 80, "name": "b", "address": "192.0.2.2"},
                        {"port": NO_SERVICE_PORT, "name": "c"}, {"port": NO_SERVICE_PORT, "name": "d"}],
            "outbound": [{"port": 80}, {"port": 80, "address": "127.0.0.2"}, {"port": 81}],
        });
        assert_eq!(told("192.0.2.1", apart), Vec::<String>::new());
    }
}
