//! Tests which server receives each kind of connection. Every rule of Ursa's nftables table has a test case.
use std::collections::BTreeSet;

use ursa_redirect::ruleset::MODULES;

use crate::lab::{APP, NetworkLab, SIDECAR};

/// A case: the calling machine and user, the protocol, the called address, and the server that must answer.
type Case = (&'static str, u32, &'static str, &'static str, &'static str);

fn check(lab: &NetworkLab, cases: &[Case]) {
    let wrong: Vec<String> = cases
        .iter()
        .filter_map(|(machine, user, protocol, to, wanted)| {
            let answer = lab.call(machine, *user, protocol, to);
            (answer != *wanted).then(|| format!("user {user} of {machine} called {to} ({protocol}): {answer}, not {wanted}"))
        })
        .collect();
    assert!(wrong.is_empty(), "{}\n{}", wrong.join("\n"), lab.vm("nft list table inet ursa"));
}

#[test]
fn machine_captures_the_mesh_and_its_inbounds() {
    NetworkLab::new()
        .into_iter()
        .chain(NetworkLab::without_fib())
        .for_each(check_machine);
}

fn check_machine(lab: NetworkLab) {
    lab.redirect("install --kuma-dp-user 5678 --inbound-ports 8080 --exclude-inbound-ips 198.18.0.22,fd18::22");
    check(
        &lab,
        &[
            // Outbound, only connections to virtual IPs are redirected.
            ("vm", APP, "tcp", "241.7.9.4:80", "sidecar:15001"),
            ("vm", 0, "tcp", "243.0.1.0:1234", "sidecar:15001"),
            ("vm", APP, "tcp", "198.18.0.20:80", "peer:80"),
            ("vm", APP, "tcp", "[fd18::20]:80", "peer:80"),
            ("vm", APP, "udp", "198.18.0.20:53", "peer:53"),
            // Connections within the machine.
            ("vm", APP, "tcp", "127.0.0.1:8080", "app:8080"),
            ("vm", APP, "tcp", "198.18.0.10:8080", "app:8080"),
            // Inbound, only the application's port is redirected.
            ("peer", 0, "tcp", "198.18.0.10:8080", "sidecar:15006"),
            ("peer", 0, "tcp", "[fd18::10]:8080", "sidecar:15006"),
            ("peer", 0, "tcp", "198.18.0.10:8081", "app:8081"),
            ("peer", 0, "tcp", "198.18.0.10:22", "app:22"),
            // Connections that the machine only forwards.
            ("peer", 0, "tcp", "198.18.1.2:8080", "behind:8080"),
            // The sidecar calls another machine, its application, and a service on its own machine.
            ("vm", SIDECAR, "tcp", "198.18.0.20:8080", "peer:8080"),
            ("vm", SIDECAR, "tcp", "127.0.0.1:8080", "app:8080"),
            ("vm", SIDECAR, "tcp", "[::1]:8080", "app:8080"),
            ("vm", SIDECAR, "tcp", "198.18.0.10:8080", "sidecar:15006"),
            ("vm", SIDECAR, "tcp", "[fd18::10]:8080", "sidecar:15006"),
            ("vm", SIDECAR, "tcp", "198.18.0.10:8081", "app:8081"),
            // The sidecar's DNS resolver connects to this address to test whether the nftables rules are active.
            ("vm", SIDECAR, "tcp", "243.255.255.254:53", "sidecar:15053"),
        ],
    );
    // The sidecar forwards inbound connections from the source addresses 127.0.0.6 and ::6. These must reach the application directly.
    assert_eq!(lab.call_from("vm", SIDECAR, "127.0.0.6", ("198.18.0.10", 8080)), "app:8080");
    assert_eq!(lab.call_from("vm", SIDECAR, "::6", ("fd18::10", 8080)), "app:8080");
    // Connections from excluded source addresses reach the application directly.
    assert_eq!(lab.call_from("peer", 0, "198.18.0.22", ("198.18.0.10", 8080)), "app:8080");
    assert_eq!(lab.call_from("peer", 0, "fd18::22", ("fd18::10", 8080)), "app:8080");
}

#[test]
fn pod_captures_everything_but_what_is_excluded() {
    NetworkLab::new().into_iter().chain(NetworkLab::without_fib()).for_each(check_pod);
}

fn check_pod(lab: NetworkLab) {
    let settings = lab.file(
        "settings.yaml",
        "kuma_dp_user: 5678\n\
        exclude_outbound_ips: [198.18.0.21, 'fd19::/64']\n\
        exclude_outbound_ports_for_uids: ['tcp:80:1002-1003', 'udp:53:1002']\n\
        other_sidecars: [{inbound_ports: [8082], redirect_inbound_port: 16006, users: [1001], redirect_outbound_port: 16001}]\n",
    );
    let settings = settings.display();
    lab.redirect(&format!(
        "install --config {settings} --capture-all --redirect-dns --exclude-outbound-ports 8443 --exclude-inbound-ports 8081 \
        --exclude-inbound-ips 198.18.0.22"
    ));
    lab.vm("nft add element inet ursa free_users { 1004 }");
    check(
        &lab,
        &[
            ("vm", APP, "tcp", "198.18.0.20:80", "sidecar:15001"),
            ("vm", APP, "tcp", "[fd18::20]:80", "sidecar:15001"),
            ("vm", APP, "tcp", "241.7.9.4:80", "sidecar:15001"),
            ("vm", SIDECAR, "tcp", "198.18.0.20:80", "peer:80"),
            // The connections of a second application go to that application's own sidecar.
            ("vm", 1001, "tcp", "198.18.0.20:80", "sidecar:16001"),
            ("vm", 1001, "tcp", "[fd18::20]:80", "sidecar:16001"),
            ("peer", 0, "tcp", "198.18.0.10:8082", "sidecar:16006"),
            // Excluded destinations, ports and users.
            ("vm", APP, "tcp", "198.18.0.21:80", "peer:80"),
            ("vm", APP, "tcp", "[fd19::2]:80", "behind:80"),
            ("vm", APP, "tcp", "198.18.0.20:8443", "peer:8443"),
            ("vm", 1002, "tcp", "198.18.0.20:80", "peer:80"),
            ("vm", 1003, "tcp", "198.18.0.20:80", "peer:80"),
            ("vm", 1002, "tcp", "198.18.0.20:8080", "sidecar:15001"),
            ("vm", 1004, "tcp", "198.18.0.20:80", "peer:80"),
            // DNS to the nameservers of resolv.conf.
            ("vm", APP, "udp", "198.18.0.20:53", "sidecar:15053"),
            ("vm", APP, "tcp", "198.18.0.20:53", "sidecar:15053"),
            ("vm", APP, "udp", "[fd18::20]:53", "sidecar:15053"),
            ("vm", APP, "udp", "127.0.0.53:53", "sidecar:15053"),
            ("vm", APP, "udp", "198.18.0.21:53", "peer:53"),
            ("vm", 1002, "udp", "198.18.0.20:53", "peer:53"),
            ("vm", SIDECAR, "udp", "198.18.0.20:53", "peer:53"),
            // Different users send from the same source port. The connection tracking entry of the previous query still exists, but must
            // not decide where the next query goes.
            ("vm", APP, "udp from one port", "198.18.0.20:53", "sidecar:15053"),
            ("vm", SIDECAR, "udp from one port", "198.18.0.20:53", "peer:53"),
            ("vm", APP, "udp from one port", "198.18.0.20:53", "sidecar:15053"),
            ("vm", 1002, "udp from one port", "198.18.0.20:53", "peer:53"),
            ("vm", 1004, "udp from one port", "198.18.0.20:53", "peer:53"),
            ("vm", APP, "udp from one port", "[fd18::20]:53", "sidecar:15053"),
            ("vm", SIDECAR, "udp from one port", "[fd18::20]:53", "peer:53"),
            // Connections within the machine.
            ("vm", APP, "tcp", "127.0.0.1:8080", "app:8080"),
            ("vm", APP, "tcp", "198.18.0.10:8080", "app:8080"),
            ("vm", APP, "tcp", "[::1]:8080", "app:8080"),
            // Inbound, all ports are redirected except the excluded ones and SSH.
            ("peer", 0, "tcp", "198.18.0.10:80", "sidecar:15006"),
            ("peer", 0, "tcp", "198.18.0.10:8080", "sidecar:15006"),
            ("peer", 0, "tcp", "198.18.0.10:8081", "app:8081"),
            ("peer", 0, "tcp", "198.18.0.10:22", "app:22"),
        ],
    );
}

#[test]
fn interfaces_and_ipv6_can_be_excluded_from_capture() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    lab.redirect("install --kuma-dp-user 5678 --capture-all --exclude-interfaces eth1 --ip-family-mode ipv4 --redirect-all-dns-traffic");
    check(
        &lab,
        &[
            ("vm", APP, "tcp", "198.18.1.2:80", "behind:80"),
            ("behind", 0, "tcp", "198.18.1.1:8080", "app:8080"),
            ("vm", APP, "udp", "198.18.0.20:53", "sidecar:15053"),
            ("vm", APP, "udp", "198.18.1.2:53", "behind:53"),
            ("vm", APP, "tcp", "198.18.0.20:80", "sidecar:15001"),
            ("peer", 0, "tcp", "198.18.0.10:8080", "sidecar:15006"),
            ("vm", APP, "tcp", "[fd18::20]:80", "peer:80"),
            ("peer", 0, "tcp", "[fd18::10]:8080", "app:8080"),
            ("vm", SIDECAR, "tcp", "[fd18::10]:8080", "app:8080"),
        ],
    );
}

#[test]
fn machine_without_ipv4_reaches_the_mesh() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    lab.vm("ip addr flush dev eth0 scope global; ip addr add fd18::10/64 dev eth0 nodad; ip -4 addr flush dev eth1");
    lab.redirect("install --kuma-dp-user 5678 --inbound-ports 8080");
    check(
        &lab,
        &[
            ("vm", APP, "tcp", "241.7.9.4:80", "sidecar:15001"),
            ("peer", 0, "tcp", "[fd18::10]:8080", "sidecar:15006"),
        ],
    );
}

/// Envoy asks the kernel for the original destination of a redirected connection.
#[test]
fn sidecar_learns_the_original_address() {
    const ASK: &str = "import os, socket, struct, sys
host, port, level, option = sys.argv[1], int(sys.argv[2]), *((41, 80) if ':' in sys.argv[1] else (0, 80))
sidecar = socket.create_server(('::', 15001), family=socket.AF_INET6, dualstack_ipv6=True)
caller = socket.create_connection((host, port), 5)
address = sidecar.accept()[0].getsockopt(level, option, 28)
start, family = (8, socket.AF_INET6) if level else (4, socket.AF_INET)
print(socket.inet_ntop(family, address[start:start + (16 if level else 4)]), *struct.unpack('>H', address[2:4]))";
    let Some(mut lab) = NetworkLab::new() else {
        return;
    };
    lab.redirect("install --kuma-dp-user 5678 --capture-all");
    lab.stop_sidecar();
    let script = lab.file("ask.py", ASK);
    for (host, port) in [("241.7.9.4", 80), ("198.18.0.20", 8080), ("fd18::20", 80)] {
        let answer = lab.vm(&format!("python3 {} {host} {port}", script.display()));
        assert_eq!(answer.trim(), format!("{host} {port}"));
    }
}

#[test]
fn address_added_later_cannot_bypass_the_sidecar_without_fib() {
    let Some(lab) = NetworkLab::without_fib() else {
        return;
    };
    lab.redirect("install --kuma-dp-user 5678 --inbound-ports 8080");
    assert!(lab.vm("nft list set inet ursa own4").contains("198.18.0.10"));
    lab.vm("ip addr add 198.18.0.11/24 dev eth0; ip addr add 198.18.0.12/24 dev eth0; ip addr add fd18::11/64 dev eth0 nodad");
    lab.vm(
        "nft 'table ip docker { chain published { type nat hook prerouting priority -100; ip daddr 198.18.0.12 dnat to 198.18.1.2; }; }'",
    );
    check(
        &lab,
        &[
            ("peer", 0, "tcp", "198.18.0.11:8081", "app:8081"),
            ("peer", 0, "tcp", "198.18.0.11:8080", "sidecar:15006"),
            ("peer", 0, "tcp", "[fd18::11]:8080", "sidecar:15006"),
            ("peer", 0, "tcp", "198.18.0.12:80", "behind:80"),
            ("peer", 0, "tcp", "198.18.0.12:8080", "sidecar:15006"),
            ("behind", 0, "tcp", "198.18.0.20:8080", "peer:8080"),
        ],
    );
    let (_, shown) = lab.redirect_as(0, "show");
    assert!(!shown.contains("somebody changed"), "{shown}");
}

/// Source of the expressions that `nf_tables` itself has: Linux, `nft_basic_types` in `net/netfilter/nf_tables_core.c`.
#[test]
fn rules_need_only_the_modules_that_the_manual_lists() {
    const BASIC: [&str; 9] = [
        "immediate",
        "cmp",
        "lookup",
        "bitwise",
        "byteorder",
        "payload",
        "dynset",
        "range",
        "meta",
    ];
    let Some(lab) = NetworkLab::without_fib() else {
        return;
    };
    lab.redirect("install --kuma-dp-user 5678 --capture-all --redirect-ssh --redirect-dns");
    let listed = lab.vm("nft --debug=netlink list table inet ursa");
    let expressions = listed.lines().filter_map(|line| line.trim().strip_prefix("[ ")?.split(' ').next());
    let mut needed = BTreeSet::from_iter(expressions.filter(|name| !BASIC.contains(name)).map(|name| format!("nft_{name}")));
    needed.extend(["nf_tables", "nft_chain_nat"].map(String::from));
    assert_eq!(needed, BTreeSet::from_iter(MODULES.split(' ').map(String::from)));
    let manual = include_str!("../../../../docs/reference/transparent-proxy.md");
    assert!(
        manual.contains(&format!("| `{}` | ", MODULES.replace(' ', "`, `"))),
        "the manual must list {MODULES}"
    );
}

#[test]
fn custom_virtual_ip_ranges_release_the_default_ones() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    assert!(lab.run("peer", "ip addr add 241.10.0.5/32 dev eth0").status.success());
    lab.vm("ip route add default via 198.18.0.20");
    let (routes, install) = (lab.vm("ip route"), "install --kuma-dp-user 5678 --inbound-ports 8080");
    lab.redirect(install);
    check(&lab, &[("vm", APP, "tcp", "241.10.0.5:80", "sidecar:15001")]);
    let (is_installed, refusal) = lab.redirect_as(0, &format!("{install} --virtual-ips 0.0.0.0/0"));
    assert!(!is_installed && refusal.contains("from 8 to 16"), "{refusal}");
    lab.redirect(&format!("{install} --virtual-ips 250.1.0.0/16,250.2.0.0/16,250.3.0.0/16"));
    check(
        &lab,
        &[
            ("vm", APP, "tcp", "241.10.0.5:80", "peer:80"),
            ("vm", APP, "tcp", "250.2.7.9:80", "sidecar:15001"),
            ("vm", SIDECAR, "tcp", "243.255.255.254:53", "sidecar:15053"),
        ],
    );
    assert!(!lab.redirect("show").contains("no route"));
    lab.redirect("uninstall --now");
    assert_eq!(lab.vm("ip route"), routes);
}

#[test]
fn application_sees_the_sidecar_at_an_address_that_is_not_local() {
    for flags in [
        "--inbound-ports 8083",
        "--capture-all --redirect-ssh --redirect-dns",
        "--inbound-ports 8083 --virtual-ips 250.1.0.0/16,250.2.0.0/16,250.3.0.0/16",
    ] {
        let Some(lab) = NetworkLab::new() else { return };
        lab.redirect(&format!("install --kuma-dp-user 5678 {flags}"));
        assert_eq!(lab.seen_as(SIDECAR, "127.0.0.6", "198.18.0.10"), "243.255.255.254", "{flags}");
        assert_eq!(lab.seen_as(SIDECAR, "::6", "fd18::10"), "::6", "{flags}");
        assert_eq!(
            lab.seen_as(APP, "127.0.0.1", "127.0.0.1"),
            "127.0.0.1",
            "a local caller stays local"
        );
        assert!(!lab.vm("ip address").contains("243.255.255.254"), "no interface has the address");
    }
}

#[test]
fn udp_to_a_virtual_ip_is_refused() {
    let Some(mut lab) = NetworkLab::new() else { return };
    // The stand-in for the sidecar also listens for UDP, which Envoy does not.
    lab.stop_sidecar();
    for flags in ["--inbound-ports 8080", "--capture-all"] {
        lab.redirect(&format!("install --kuma-dp-user 5678 {flags}"));
        check(
            &lab,
            &[
                ("vm", APP, "udp", "241.7.9.4:8125", "ConnectionRefused"),
                ("vm", APP, "udp", "198.18.0.20:8080", "peer:8080"),
            ],
        );
    }
}
