//! Reloads of the firewall: with the copy of the rules that `keep` holds, and without it.
use crate::lab::{APP, NetworkLab};

const SERVICE: &str = "198.18.0.10:8080";

fn wait(lab: &NetworkLab, condition: &str) {
    lab.vm(&format!("timeout 20 sh -c 'until {condition}; do :; done'"));
}

#[test]
fn reload_lets_nobody_in_and_breaks_no_connection() {
    let Some(mut lab) = NetworkLab::new() else { return };
    // `keep` cannot install these settings, so the table stays missing after a reload.
    let settings = lab.file("redirect.yaml", "inbound_ports: [none]");
    lab.redirect("install --kuma-dp-user 5678 --inbound-ports 8082");
    lab.begin(&format!("keep --config {}", settings.display()));
    wait(&lab, "nft list tables | grep -q ursa_copy");
    let text = lab.redirect(
        "install --kuma-dp-user 5678 --inbound-ports 8080,8081 --redirect-dns --exclude-inbound-ips 198.18.0.22 \
         --exclude-outbound-ports-for-uids tcp:81-82:1000",
    );
    assert!(!text.contains("ursa_copy"), "{text}");
    wait(&lab, "[ $(nft list ruleset | grep -c 198.18.0.22) = 2 ]");
    let mut held = [lab.hold("peer", 0, SERVICE), lab.hold("vm", APP, "241.7.9.4:80")];
    let saved = lab.file("saved.nft", &format!("flush ruleset\n{}", lab.vm("nft list ruleset")));

    lab.vm("nft flush ruleset");
    assert_eq!(lab.call("peer", 0, "tcp", SERVICE), "sidecar:15006");
    assert_eq!(lab.call("vm", APP, "udp", "198.18.0.20:53"), "sidecar:15053");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8082"), "app:8082");
    assert_eq!(lab.call_from("peer", 0, "198.18.0.22", ("198.18.0.10", 8080)), "app:8080");
    assert!(held.iter_mut().all(|held| held.lives()));

    // A firewall that was saved with the copy in it must still load.
    lab.vm(&format!("nft -f {}", saved.display()));
    std::fs::remove_file(settings).unwrap();
    lab.redirect("uninstall --now");
    wait(&lab, "! nft list tables | grep -q ursa");
}

#[test]
fn connections_that_bypassed_the_rules_are_closed() {
    let Some(lab) = NetworkLab::new() else { return };
    let install = "install --kuma-dp-user 5678 --capture-all --exclude-interfaces eth1 --exclude-inbound-ports 8081";
    lab.redirect(install);
    let of_mesh = lab.hold("peer", 0, SERVICE);
    lab.vm("nft flush ruleset");
    let mut outsiders = [SERVICE, "[fd18::10]:8080"].map(|to| lab.hold("peer", 0, to));
    let others = [
        ("peer", "198.18.0.10:22"),
        ("peer", "198.18.0.10:8081"),
        ("behind", "198.18.1.1:8080"),
        ("vm", SERVICE),
        ("vm", "198.18.0.20:80"),
    ];
    let others = others.map(|(machine, to)| lab.hold(machine, 0, to));
    let text = lab.redirect(install);
    assert_eq!(text.matches("was connected to port").count(), 2, "{text}");
    assert_eq!(
        outsiders.iter_mut().any(|held| held.lives()),
        text.contains("this kernel cannot"),
        "{text}"
    );
    for mut held in others.into_iter().chain([of_mesh]) {
        assert!(held.lives(), "{}", held.at);
    }
}
