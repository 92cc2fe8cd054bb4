//! Generates the programs' configuration files from validated values, without any I/O. Values are written as JSON, which is also valid YAML, so they
//! need no further escaping.
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};

use crate::files::{CREDENTIALS, File, Reader, WORKLOADS, ZONE_INGRESS};
use crate::plane::{Plane, Ports};
use crate::record::Workload;
use crate::units::{DIAGNOSTICS, EGRESS_PORT, INGRESS, INGRESS_PORT, INGRESS_READINESS};

/// Maximum length of a Dataplane's name, which must be a DNS label.
const MAX_NAME: usize = 63;
/// Size limit of Envoy's log. The log folder is in memory and holds two such files.
const LOG_BYTES: u32 = 8 * 1024 * 1024;

const FILE_HEADER: &str = "# Written by `ursactl vm`, and yours from now on: it is not written again. After a change:";

/// Path of the CA certificate with which proxies verify their control plane.
pub(crate) fn ca_file() -> String {
    format!("{CREDENTIALS}/zone-ca.crt")
}

/// Path of a credential with which the zone connects to the global control plane.
pub(crate) fn global_file(name: &str) -> String {
    format!("{CREDENTIALS}/{name}")
}

/// Path of a node's cluster credential: `crt`, `key`, `ca`, or `join` for its join token.
pub(crate) fn node_file(what: &str) -> String {
    format!("{CREDENTIALS}/node.{what}")
}

/// The `node` and `cluster` sections for a control plane with several nodes.
pub(crate) fn cluster(plane: Plane, node: u64, members: &BTreeMap<u64, String>) -> String {
    let members: Vec<Value> = members.iter().map(|(id, address)| json!({"id": id, "address": address})).collect();
    let join = if node > 1 {
        format!("  first_start: join\n  join_token_file: {}\n", node_file("join"))
    } else {
        String::new()
    };
    let meaning = match plane {
        Plane::Zone => "Machines that share the store of this zone. One is active, the others stand by.",
        Plane::Global => "The machines of the global control plane. Each of them answers all requests.",
    };
    format!(
        "# {meaning}\n\
        node: {{ id: {node} }}\n\
        cluster:\n  members: {}\n{join}  cert_file: {}\n  key_file: {}\n  ca_file: {}\n",
        json!(members),
        node_file("crt"),
        node_file("key"),
        node_file("ca"),
    )
}

/// The configuration of a zone control plane that connects to a global one.
pub(crate) fn zone_cp(zone: &str, global: &[String], names: &[String], ports: Ports) -> File {
    let diagnostics = ports.diagnostics;
    let api = match ports {
        Ports::USUAL => String::new(),
        Ports { api, .. } => format!("api: {{ address: \"0.0.0.0:{api}\" }}\n"),
    };
    let text = format!(
        "{FILE_HEADER} systemctl restart ursa-zone-cp\n\
        zone: {}\n\
        global:\n  addresses: {}\n  ca_file: {}\n  token_file: {}\n\
        # What proxies and people on other machines call it.\n\
        tls: {{ extra_sans: {} }}\n\
        diagnostics: {{ address: \"127.0.0.1:{diagnostics}\" }}\n{api}",
        json!(zone),
        json!(global),
        global_file("global-ca.crt"),
        global_file("zone.token"),
        json!(names),
    );
    File::new(Plane::Zone.configuration(), text, Reader::ControlPlane)
}

/// Generates the configuration of a global control plane. `names` are the extra host names and addresses for its certificate.
pub(crate) fn global_cp(names: &[String]) -> File {
    let text = format!(
        "{FILE_HEADER} systemctl restart ursa-global-cp\n\
        # What zones and people on other machines call it.\n\
        tls: {{ extra_sans: {} }}\n\
        diagnostics: {{ address: \"127.0.0.1:{DIAGNOSTICS}\" }}\n",
        json!(names),
    );
    File::new(Plane::Global.configuration(), text, Reader::ControlPlane)
}

/// How other zones reach the ingress of this machine.
#[derive(Clone, Copy)]
pub(crate) enum IngressRoute<'a> {
    OwnAddress,
    HostName(&'a str),
    Relay(&'a str),
}

/// Generates the configuration file of the zone ingress. The same proxy also serves as the zone egress.
pub(crate) fn zone_ingress(name: &str, address: IpAddr, route: IngressRoute<'_>) -> File {
    let advertised = match route {
        IngressRoute::OwnAddress => String::new(),
        IngressRoute::HostName(host) => format!("advertised_address: {}\n", json!(host)),
        IngressRoute::Relay(zone) => format!("relay: {}\n", json!(zone)),
    };
    let control_planes = ["https://localhost:5678".to_owned()];
    let text = format!(
        "{FILE_HEADER} systemctl restart ursa-zone-ingress\n\
        name: {}\naddress: {}\n{advertised}\
        port: {INGRESS_PORT}                   # for the proxies of other zones\n\
        egress_port: {EGRESS_PORT}            # for this zone's proxies, to external services\n{}",
        json!(name),
        json!(address),
        proxy(
            INGRESS,
            &control_planes,
            &format!("{CREDENTIALS}/{INGRESS}.token"),
            INGRESS_READINESS
        ),
    );
    File::new(ZONE_INGRESS, text, Reader::Proxies)
}

fn proxy(name: &str, control_planes: &[String], token: &str, readiness: u16) -> String {
    format!(
        "proxy:\n  control_plane: {{ addresses: {}, ca_cert_file: {} }}\n  token_file: {token}\n  work_dir: /run/ursa/{name}\n  \
        readiness: {{ port: {readiness} }}\n  envoy: {{ log_max_bytes: {LOG_BYTES} }}\n",
        json!(control_planes),
        ca_file(),
    )
}

/// The two files of a sidecar: its Dataplane and its settings.
pub(crate) fn workload(workload: &Workload, address: IpAddr, hostname: &str, control_planes: &[String]) -> [File; 2] {
    let Workload {
        name,
        mesh,
        ports,
        protocol,
        ..
    } = workload;
    let (inbound_port, outbound) = workload.redirect_ports();
    let folder = format!("{WORKLOADS}/{name}");
    let restart = format!("systemctl restart ursa-sidecar@{name}");
    let inbound = |port| json!({"port": port, "name": format!("port-{port}"), "protocol": protocol});
    let inbounds: String = match ports[..] {
        [] => "  inbound: []                   # nobody calls it\n".to_owned(),
        _ => ports.iter().fold(
            "  inbound:                      # where the service listens\n".to_owned(),
            |text, port| format!("{text}    - {}\n", inbound(port)),
        ),
    };
    let dataplane = format!(
        "{FILE_HEADER} {restart}\n\
        type: Dataplane\nmesh: {}\nname: {}\nlabels: {{ kuma.io/workload: {} }}\n\
        networking:\n  address: {}\n{inbounds}",
        json!(mesh),
        json!(dataplane_name(name, hostname, address)),
        json!(name),
        json!(address),
    );
    let redirect = json!({"redirect": {
        "inbound": {"enabled": !ports.is_empty(), "port": inbound_port},
        "outbound": {"enabled": true, "port": outbound},
        "dns": {"enabled": true, "port": workload.resolver_port()},
    }});
    let settings = format!(
        "{FILE_HEADER} {restart}\n\
        dataplane_file: {folder}/dataplane.yaml\n\
        transparent_proxy_config:      # as the traffic of this machine is redirected: dataplane transparent-proxy show\n  - {}\n{}",
        json!(redirect.to_string()),
        proxy(name, control_planes, &workload.token_file(), workload.readiness_port()),
    );
    [
        File::new(format!("{folder}/dataplane.yaml"), dataplane, Reader::Proxies),
        File::new(format!("{folder}/proxy.yaml"), settings, Reader::Proxies),
    ]
}

/// The two files of a sidecar that is taken over. `dataplane` is the text of its Dataplane.
pub(crate) fn taken_over(workload: &Workload, dataplane: &str, is_transparent: bool, control_planes: &[String]) -> [File; 2] {
    let name = &workload.name;
    let folder = format!("{WORKLOADS}/{name}");
    let settings = format!(
        "{FILE_HEADER} systemctl restart ursa-sidecar@{name}\n\
        dataplane_file: {folder}/dataplane.yaml\ntransparent_proxy: {is_transparent}\n{}",
        proxy(name, control_planes, &workload.token_file(), workload.readiness_port()),
    );
    [
        File::new(format!("{folder}/dataplane.yaml"), dataplane, Reader::Proxies),
        File::new(format!("{folder}/proxy.yaml"), settings, Reader::Proxies),
    ]
}

/// Builds a marker file. If this file exists, the sidecar's systemd unit redirects the machine's DNS queries to the running sidecar.
pub(crate) fn names(workload: &Workload) -> File {
    let text = "# While this sidecar runs, DNS queries of this machine are redirected to it, as long as this file is here.\n";
    File::new(format!("{WORKLOADS}/{}/names", workload.name), text, Reader::Proxies)
}

/// Returns the workload whose sidecar has the lowest index (`slot`). That sidecar handles the machine's outbound connections and DNS
/// queries.
pub(crate) fn first(workloads: &[Workload]) -> Option<&Workload> {
    workloads.iter().min_by_key(|workload| workload.slot)
}

/// Builds a Dataplane name that is unique in the zone. It includes the address, because cloned machines can share both workload and host name.
pub(crate) fn dataplane_name(workload: &str, hostname: &str, address: IpAddr) -> String {
    let label = |text: String| -> String {
        let is_plain = |c: &char| c.is_ascii_lowercase() || c.is_ascii_digit();
        text.chars().map(|c| if is_plain(&c) { c } else { '-' }).collect()
    };
    let address = match address {
        IpAddr::V4(address) => address.to_string(),
        // The second half of an IPv6 address distinguishes the machines of one network.
        IpAddr::V6(address) => address.segments()[4..]
            .iter()
            .map(|part| format!("{part:x}"))
            .collect::<Vec<_>>()
            .join("-"),
    };
    let address = label(address);
    let name: String = label(format!("{workload}-{hostname}"))
        .chars()
        .take(MAX_NAME - 1 - address.len())
        .collect();
    format!("{}-{address}", name.trim_end_matches('-'))
}

/// Builds the settings for `dataplane transparent-proxy install --config`. Returns `None` if there are no sidecars.
pub(crate) fn redirection(workloads: &[Workload]) -> Option<Value> {
    let texts = |workload: &Workload| workload.ports.iter().map(u16::to_string).collect::<Vec<_>>();
    let first = first(workloads)?;
    let (inbound, outbound) = first.redirect_ports();
    let others = workloads.iter().filter(|other| other.slot != first.slot);
    let others: Vec<Value> = others
        .map(|other| json!({"inbound_ports": texts(other), "redirect_inbound_port": other.redirect_ports().0}))
        .collect();
    Some(json!({
        "kuma_dp_user": "ursa-proxy", "redirect_inbound": !first.ports.is_empty(), "inbound_ports": texts(first), "redirect_inbound_port": inbound, "redirect_outbound_port": outbound,
        "redirect_dns": true, "redirect_dns_port": first.resolver_port(), "other_sidecars": others,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: &File) -> Value {
        ursa_runtime::document::from_yaml(&file.text).unwrap()
    }

    fn web(slot: u16, port: u16) -> Workload {
        Workload {
            name: "web".to_owned(),
            mesh: "default".to_owned(),
            ports: vec![port],
            protocol: "http".to_owned(),
            slot,
            ..Workload::default()
        }
    }

    #[test]
    fn generated_zone_and_ingress_configs_have_the_expected_fields() {
        let address: IpAddr = "fd00::5".parse().unwrap();
        let file = zone_cp("east", &["grpcs://10.0.0.1:5685".to_owned()], &[address.to_string()], Ports::USUAL);
        let zone = read(&file);
        assert_eq!((&zone["zone"], &zone["tls"]["extra_sans"][0]), (&json!("east"), &json!("fd00::5")));
        assert_eq!(zone["global"]["token_file"], "/etc/ursa/credentials/zone.token");
        assert_eq!((file.reader, file.reader.mode()), (Reader::ControlPlane, 0o640));
        let members = BTreeMap::from([(1, "10.0.0.1:5683".to_owned()), (2, "[fd00::5]:5683".to_owned())]);
        let text = format!("{}{}", file.text, cluster(Plane::Zone, 2, &members));
        let zone = read(&File::new(file.path, text, Reader::ControlPlane));
        assert_eq!(
            (&zone["node"]["id"], &zone["cluster"]["members"][1]["address"]),
            (&json!(2), &json!("[fd00::5]:5683"))
        );
        assert_eq!((&zone["cluster"]["first_start"], &zone["zone"]), (&json!("join"), &json!("east")));
        let ingress = read(&zone_ingress(INGRESS, address, IngressRoute::HostName("lb.example.com")));
        assert_eq!(
            (&ingress["address"], &ingress["advertised_address"]),
            (&json!("fd00::5"), &json!("lb.example.com"))
        );
        assert_eq!(ingress["proxy"]["readiness"]["port"], 9902);
        assert_eq!(
            read(&zone_ingress(INGRESS, address, IngressRoute::OwnAddress))["advertised_address"],
            Value::Null
        );
        assert_eq!(read(&zone_ingress(INGRESS, address, IngressRoute::Relay("no")))["relay"], "no");
    }

    #[test]
    fn workload_has_a_dataplane_of_its_own() {
        let address = "10.0.0.7".parse().unwrap();
        let files = workload(&web(1, 8080), address, "vm.example", &["https://zone:5678".to_owned()]);
        let [dataplane, settings] = [&files[0], &files[1]].map(read);
        assert_eq!(
            (&dataplane["name"], &dataplane["labels"]["kuma.io/workload"]),
            (&json!("web-vm-example-10-0-0-7"), &json!("web"))
        );
        assert_eq!(
            dataplane["networking"]["inbound"][0],
            json!({"port": 8080, "name": "port-8080", "protocol": "http"})
        );
        let redirect: Value = serde_json::from_str(settings["transparent_proxy_config"][0].as_str().unwrap()).unwrap();
        assert_eq!(redirect["redirect"]["inbound"]["port"], 16006);
        assert_eq!(redirect["redirect"]["dns"]["port"], 16053);
    }

    #[test]
    fn several_sidecars_share_a_redirection() {
        assert_eq!(redirection(&[]), None);
        let both = redirection(&[web(1, 9090), web(0, 8080)]).unwrap();
        assert_eq!(
            (&both["inbound_ports"], &both["redirect_inbound_port"]),
            (&json!(["8080"]), &json!(15006))
        );
        assert_eq!(
            both["other_sidecars"],
            json!([{"inbound_ports": ["9090"], "redirect_inbound_port": 16006}])
        );
    }

    #[test]
    fn machines_with_one_host_name_have_dataplanes_of_their_own() {
        let name = |workload: &str, address: &str| dataplane_name(workload, "vm.lan", address.parse().unwrap());
        assert_eq!(name("web", "10.0.0.7"), "web-vm-lan-10-0-0-7");
        assert_ne!(name("web", "fd00::7"), name("web", "fd00::8"));
        let long = "w".repeat(63);
        assert_ne!(name(&long, "10.0.0.7"), name(&long, "10.0.0.8"));
        assert_eq!(name(&long, "10.0.0.7").len(), MAX_NAME);
    }

    #[test]
    fn workload_that_nobody_calls_has_no_inbound() {
        let job = Workload {
            ports: Vec::new(),
            ..web(0, 1)
        };
        let files = workload(&job, "10.0.0.7".parse().unwrap(), "vm", &[]);
        assert_eq!(read(&files[0])["networking"]["inbound"], json!([]));
        let settings = read(&files[1])["transparent_proxy_config"][0].clone();
        let redirect: Value = serde_json::from_str(settings.as_str().unwrap()).unwrap();
        assert_eq!(redirect["redirect"]["inbound"]["enabled"], false);
        let all = redirection(&[job, web(1, 8080)]).unwrap();
        assert_eq!((&all["redirect_inbound"], &all["inbound_ports"]), (&json!(false), &json!([])));
    }
}
