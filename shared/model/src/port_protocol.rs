//! Reads the protocol of a Kubernetes Service's port from its `appProtocol`, its annotation or its name. The zone and `ursactl` share
//! these rules.
//!
//! Source of the names: Istio, `ConvertProtocol` in `pkg/config/kube/conversion.go`.

use std::collections::BTreeMap;

use crate::kind::mesh_service::{PROTOCOLS, TargetPort};

/// The protocol of a port that the mesh forwards without reading it.
pub const TCP: &str = "tcp";
/// The end of the annotation that declares the protocol of a port: `<port>.service.kuma.io/protocol`.
pub const ANNOTATION: &str = ".service.kuma.io/protocol";

/// The flag that makes a change by `kubectl` last. Flux removes the fields of the manager `kubectl` from its objects, and keeps those of others.
pub const FIELD_MANAGER: &str = "--field-manager=ursactl";

/// Words in a port's name that stand for TLS, or for a protocol that is not HTTP.
const TCP_WORDS: &str = "tcp tls ssl https wss mysql mariadb postgres postgresql pgbouncer sql mssql db mongo mongodb redis valkey sentinel \
    memcache memcached cassandra cql kafka zookeeper amqp amqps epmd mqtt mqtts nats smtp smtps imap imaps ldap ldaps dns ssh ftp sftp syslog \
    gossip raft";
/// The usual ports of TLS, databases, brokers and other servers that do not speak HTTP.
const TCP_PORTS: [u32; 40] = [
    21, 22, 25, 53, 110, 143, 389, 443, 465, 587, 636, 993, 995, 1433, 1521, 1883, 2181, 2888, 3306, 3888, 4222, 4369, 5432, 5671, 5672,
    6379, 6432, 6443, 8443, 8883, 9042, 9092, 9300, 9443, 11211, 16379, 25672, 26257, 26379, 27017,
];
/// Words in a port's name that suggest HTTP/1.1, although they decide nothing.
const HTTP_WORDS: &str = "http web www rest ui metrics prometheus health";
/// The usual ports of HTTP/1.1.
const HTTP_PORTS: [u32; 4] = [80, 3000, 8000, 8080];

/// Returns the protocol that a port's `appProtocol` or annotation declares, ignoring case. An unknown protocol is TCP, as in Kuma
/// (`ProtocolTagFor`, `controllers/inbound_converter.go`).
pub fn declared(app_protocol: Option<&str>, annotation: Option<&str>) -> Option<&'static str> {
    let known = |value: &str| match value.to_ascii_lowercase().as_str() {
        "kubernetes.io/h2c" => Some("http2"),
        value => PROTOCOLS.into_iter().find(|protocol| *protocol == value),
    };
    let values = || app_protocol.into_iter().chain(annotation).filter(|value| !value.is_empty());
    values().find_map(known).or_else(|| values().next().map(|_| TCP))
}

fn has_word(name: &str, words: &str) -> bool {
    name.split('-').any(|word| words.split(' ').any(|known| known == word))
}

/// Returns the protocol that a port's name gives. Kubernetes allows only lower case in it.
///
/// `grpc-web` is HTTP/1.1, which browsers send. Istio calls such a port with HTTP/2, because its sidecar translates the calls to gRPC.
/// `http-tls` and `grpc-tls` are TCP, unlike in Istio, because a sidecar cannot read them.
pub fn of_name(name: &str) -> Option<&'static str> {
    let mut words = name.split('-');
    match (words.next(), words.next()) {
        _ if has_word(name, "tls ssl https") => Some(TCP),
        (Some("grpc"), Some("web")) | (Some("http"), _) => Some("http"),
        (Some("http2"), _) => Some("http2"),
        (Some("grpc"), _) => Some("grpc"),
        (Some(TCP), _) => Some(TCP),
        _ if has_word(name, HTTP_WORDS) || has_word(name, "grpc") => None,
        _ => has_word(name, TCP_WORDS).then_some(TCP),
    }
}

/// Returns the protocol that a port's name suggests. Use it only where a wrong guess does no harm.
pub fn suggested_by(name: &str) -> Option<&'static str> {
    let of_words = || {
        [("grpc", "grpc"), (HTTP_WORDS, "http")]
            .into_iter()
            .find(|(words, _)| has_word(name, words))
    };
    of_name(name).or_else(|| of_words().map(|(_, protocol)| protocol))
}

/// The fields of a Service's TCP port that bear on its protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortProtocolFields<'a> {
    pub number: u32,
    pub name: &'a str,
    pub target: TargetPort,
    /// The result of [`declared`].
    pub declared: Option<&'static str>,
}

impl PortProtocolFields<'_> {
    /// Whether the port or its target has the usual number of TLS, a database or a broker.
    pub fn has_tcp_number(&self) -> bool {
        TCP_PORTS.contains(&self.number) || matches!(&self.target, TargetPort::Number(target) if TCP_PORTS.contains(target))
    }

    /// Returns the protocol that the port's name gives, or else TCP for a well-known number.
    fn implied(&self) -> Option<&'static str> {
        of_name(self.name).or(self.has_tcp_number().then_some(TCP))
    }

    /// Returns the protocol of a port that declares none, in a mesh that reads names. `all` are the ports of its Service. Ports with one
    /// target must agree: Argo CD takes plain text and TLS at one port, behind `http` and `https`.
    pub fn by_name(&self, all: &[Self]) -> Option<&'static str> {
        let others = || {
            let same_target = all.iter().filter(|other| other.target == self.target);
            same_target.map(|other| other.declared.or_else(|| other.implied()))
        };
        let own = self.implied();
        if others().flatten().any(|other| other == TCP || own.is_some_and(|own| own != other)) {
            return Some(TCP);
        }
        own.filter(|_| others().all(|other| other.is_some()))
    }

    /// Returns the protocol to propose to a user for the port. It is TCP unless the name or the number suggests HTTP.
    pub fn proposal(&self) -> &'static str {
        suggested_by(self.name).unwrap_or(if HTTP_PORTS.contains(&self.number) { "http" } else { TCP })
    }
}

/// A protocol for one port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortProtocolDeclaration {
    pub service: String,
    pub port: u32,
    pub protocol: &'static str,
}

impl PortProtocolDeclaration {
    /// Returns the port's name for messages, such as `web:80`.
    pub fn title(&self) -> String {
        format!("{}:{}", self.service, self.port)
    }
}

/// Returns the command line that declares the protocols of some ports in one namespace. `kubectl` is the program with its first flags.
pub fn declare_command(kubectl: &str, namespace: &str, ports: &[PortProtocolDeclaration]) -> String {
    let mut annotations = BTreeMap::<&str, String>::new();
    for PortProtocolDeclaration { service, port, protocol } in ports {
        *annotations.entry(service).or_default() += &format!(" {port}{ANNOTATION}={protocol}");
    }
    let mut services = BTreeMap::<String, String>::new();
    for (service, annotations) in annotations {
        *services.entry(annotations).or_default() += &format!(" {service}");
    }
    let command = |(annotations, services)| format!("{kubectl} -n {namespace} annotate {FIELD_MANAGER} service{services}{annotations}");
    Vec::from_iter(services.into_iter().map(command)).join(" && ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_is_read_from_the_port_name_or_its_prefix() {
        let cases = [
            (Some("http"), "http http-metrics http-redis grpc-web grpc-web-admin"),
            (Some("http2"), "http2 http2-api"),
            (Some("grpc"), "grpc grpc-api grpc-webhooks"),
            (Some(TCP), "https https-web tls tcp tcp-http http-tls grpc-tls redis tcp-postgresql"),
            (None, "httpd http3 web metrics admin-http otlp-grpc redis-metrics "),
        ];
        for (expected, names) in cases {
            names.split(' ').for_each(|name| assert_eq!(of_name(name), expected, "{name}"));
        }
    }

    #[test]
    fn ports_with_one_target_get_a_protocol_only_if_they_agree() {
        let port = |number, name, target, declared| PortProtocolFields {
            number,
            name,
            target: TargetPort::Number(target),
            declared,
        };
        for (other, expected) in [
            (port(443, "https", 8080, None), Some(TCP)),
            (port(443, "secure", 8080, None), Some(TCP)),
            (port(81, "grpc", 8080, None), Some(TCP)),
            (port(81, "other", 8080, Some(TCP)), Some(TCP)),
            (port(81, "other", 8080, None), None),
            (port(81, "other", 8080, Some("http")), Some("http")),
            (port(81, "http-alt", 8080, None), Some("http")),
            (port(443, "https", 8443, None), Some("http")),
        ] {
            let all = [port(80, "http", 8080, None), other];
            assert_eq!(all[0].by_name(&all), expected, "{:?}", all[1]);
        }
        let database = [port(5000, "", 5432, None)];
        assert_eq!(database[0].by_name(&database), Some(TCP));
    }

    #[test]
    fn command_annotates_each_service_only_with_its_own_ports() {
        let ports =
            [("cart", 80, "http"), ("web", 80, "http"), ("queue", 7000, TCP)].map(|(service, port, protocol)| PortProtocolDeclaration {
                service: service.to_owned(),
                port,
                protocol,
            });
        let start = "kubectl -n shop annotate --field-manager=ursactl service";
        assert_eq!(
            declare_command("kubectl", "shop", &ports),
            format!("{start} queue 7000.service.kuma.io/protocol=tcp && {start} cart web 80.service.kuma.io/protocol=http")
        );
    }
}
