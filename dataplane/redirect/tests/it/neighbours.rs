//! Tests with other programs on the machine: the SSH server, other rules, and changes to the table.
use crate::lab::{APP, NetworkLab, SIDECAR};

const INSTALL: &str = "install --kuma-dp-user 5678 --inbound-ports 8080";

#[test]
fn ssh_is_never_captured() {
    let Some(mut lab) = NetworkLab::new() else { return };
    lab.serve_as("sshd", "2200");
    for port in ["22", "2200", "2000-3000"] {
        let (succeeded, text) = lab.redirect_as(0, &format!("install --kuma-dp-user 5678 --inbound-ports {port}"));
        assert!(!succeeded && text.contains("SSH listens on port 22"), "{port}: {text}");
    }
    assert_eq!(lab.vm("nft list ruleset"), "");
    lab.redirect("install --kuma-dp-user 5678 --capture-all");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:2200"), "sshd:2200");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:22"), "app:22");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:2222"), "sidecar:15006");
    // SSH stays reachable even if the nftables table redirects every port.
    lab.vm("nft flush map inet ursa ports; nft add element inet ursa ports { 1-65535 : 15006 }");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:2200"), "sshd:2200");
}

#[test]
fn redirect_takes_priority_over_another_dnat() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    lab.vm("nft add table ip nat; nft add chain ip nat KUMA_MESH_INBOUND");
    lab.vm("nft 'add chain ip nat PREROUTING { type nat hook prerouting priority dstnat; }'");
    lab.vm("nft add rule ip nat PREROUTING tcp dport 8080 dnat to 198.18.0.10:8081");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "app:8081");
    let text = lab.redirect(INSTALL);
    assert!(
        text.contains("table ip nat redirects TCP port 8080 too") && text.contains("kumactl uninstall"),
        "{text}"
    );
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "sidecar:15006");
    lab.redirect("uninstall");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "app:8081");
}

#[test]
fn sidecar_reaches_a_published_port() {
    let Some(lab) = NetworkLab::new() else { return };
    lab.redirect(INSTALL);
    lab.vm("nft add table ip nat; nft 'add chain ip nat OUTPUT { type nat hook output priority -100; }'");
    lab.vm("nft add rule ip nat OUTPUT tcp dport 8080 dnat to 198.18.1.2");
    let call = |route_localnet: u8| {
        lab.vm(&format!("echo {route_localnet} >/proc/sys/net/ipv4/conf/eth1/route_localnet"));
        lab.call_from("vm", SIDECAR, "127.0.0.6", ("198.18.0.10", 8080))
    };
    assert_eq!(call(1), "behind:8080", "a DNAT that works stays in force");
    assert_eq!(call(0), "app:8080", "the server that stands for docker-proxy");
    assert_eq!(lab.call("vm", APP, "tcp", "198.18.0.10:8080"), "behind:8080");
    assert!(!lab.redirect("show -o json").contains("altered"));
}

#[test]
fn firewall_that_drops_redirected_connections_is_noticed() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    lab.vm("nft add table inet filter; nft 'add chain inet filter input { type filter hook input priority 0; policy drop; }'");
    lab.vm("nft add rule inet filter input tcp dport { 8080, 5678 } accept; nft add rule inet filter input ct state established accept");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "app:8080");
    let closed = || -> serde_json::Value { serde_json::from_str(&lab.redirect("closed 5678 5682 --redirected 15006")).unwrap() };
    let ports = |closed: &serde_json::Value| [0, 1].map(|n| closed[n]["port"].as_u64());
    let found = closed();
    assert_eq!(ports(&found), [Some(5682), Some(15006)]);
    let text = lab.redirect(INSTALL);
    let remedy = found[1]["remedy"].as_str().unwrap();
    assert!(text.contains("sees at port 15006") && text.contains(remedy), "{text}");
    assert_ne!(lab.call("peer", 0, "lost", "198.18.0.10:8080"), "sidecar:15006");
    lab.vm(remedy);
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "sidecar:15006");
    assert_eq!(ports(&closed()), [Some(5682), None]);
    // Nobody can call the sidecar's port directly.
    assert_ne!(lab.call("peer", 0, "lost", "198.18.0.10:15006"), "sidecar:15006");
}

#[test]
fn changed_table_is_noticed() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    assert!(lab.redirect("show").contains("Nothing is redirected"));
    lab.redirect(INSTALL);
    let state = || {
        let report: serde_json::Value = serde_json::from_str(&lab.redirect("show -o json")).unwrap();
        report["state"].as_str().unwrap().to_owned()
    };
    assert_eq!(state(), "installed");
    // `dns on` changes the nftables table on purpose, so the report must not show the table as `altered`.
    lab.redirect("dns on");
    assert_eq!(state(), "installed");
    for change in [
        "insert rule inet ursa incoming tcp dport 8080 accept",
        "add element inet ursa ports { 9999 : 15006 }",
        "flush chain inet ursa of_sidecar",
    ] {
        lab.vm(&format!("nft '{change}'"));
        assert_eq!(state(), "altered", "{change}");
        lab.redirect(INSTALL);
        assert_eq!(state(), "installed");
    }
    lab.vm("ip route del 241.0.0.0/8 dev lo; ip -6 addr del ::6/128 dev lo");
    let text = lab.redirect("show");
    assert!(
        text.contains("no route over lo") && text.contains("lacks the address ::6"),
        "{text}"
    );
    assert_eq!(lab.call("vm", APP, "tcp", "242.0.1.1:80"), "sidecar:15001");
}
