//! Install, change and uninstall: what happens to open connections, and what remains.
use crate::lab::{APP, NetworkLab, OpenConnection};

const INSTALL: &str = "install --kuma-dp-user 5678 --inbound-ports 8080";

#[test]
fn open_connections_survive_every_change() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    let mut before = [lab.hold("peer", 0, "198.18.0.10:8080"), lab.hold("vm", APP, "198.18.0.20:80")];
    assert_eq!([&*before[0].at, &*before[1].at], ["app:8080", "peer:80"]);
    let check = |held: &mut [OpenConnection], after: &str| {
        for held in held {
            assert!(held.lives(), "the connection to {} ended after {after}", held.at);
        }
    };
    lab.redirect(&format!("{INSTALL} --capture-all"));
    let is_marked = || !lab.vm("ip route show 241.0.0.0/32").is_empty();
    assert!(is_marked());
    check(&mut before, "install");
    let mut redirected = [
        lab.hold("peer", 0, "198.18.0.10:8080"),
        lab.hold("vm", APP, "198.18.0.20:80"),
        lab.hold("vm", APP, "241.7.9.4:80"),
    ];
    assert_eq!(
        redirected.each_ref().map(|held| &*held.at),
        ["sidecar:15006", "sidecar:15001", "sidecar:15001"]
    );
    lab.redirect(INSTALL);
    assert!(!is_marked());
    check(&mut before, "another install");
    check(&mut redirected, "another install");

    let text = lab.redirect("uninstall");
    assert!(text.contains("3 old ones"), "{text}");
    check(&mut before, "uninstall");
    check(&mut redirected, "uninstall");
    // The application is reached directly, and a virtual IP refuses at once.
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "app:8080");
    assert_eq!(lab.call("vm", APP, "tcp", "241.7.9.4:80"), "ConnectionRefused");
    assert!(lab.redirect("show").contains("No new connection is redirected"));
    assert!(lab.redirect("uninstall").contains("3 old ones"));

    drop(redirected);
    assert!(lab.redirect("uninstall").contains("Nothing is redirected"));
    check(&mut before, "the table was deleted");
    assert_eq!(
        lab.vm("nft list ruleset; ip route show dev lo; ip -6 addr show dev lo | grep ::6 || true"),
        ""
    );
}

#[test]
fn install_and_uninstall_are_idempotent() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    let state = || lab.vm("nft list ruleset; ip route; ip -6 addr show dev lo");
    let untouched = state();
    lab.redirect(INSTALL);
    let installed = state();
    assert!(
        installed.contains("241.0.0.0/8 dev lo") && installed.contains("::6/128"),
        "{installed}"
    );
    lab.redirect(INSTALL);
    assert_eq!(state(), installed);
    lab.redirect(&format!("{INSTALL} --capture-all"));
    let _held = lab.hold("vm", APP, "241.7.9.4:80");
    lab.redirect("uninstall --now");
    assert_eq!(state(), untouched);
    lab.redirect("uninstall");
    assert_eq!(state(), untouched);
}

#[test]
fn dry_run_prints_what_would_be_done() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    let state = || lab.vm("nft list ruleset | grep -v -e sum- -e nft-; ip route; ip -6 addr show dev lo");
    let untouched = state();
    let (succeeded, script) = lab.redirect_as(APP, &format!("{INSTALL} --dry-run"));
    assert!(succeeded, "{script}");
    assert_eq!(state(), untouched);
    let script = script.split("note: ").next().unwrap();
    lab.vm(&format!("sh {}", lab.file("install.sh", script).display()));
    let by_script = state();
    lab.redirect(INSTALL);
    // Running the script from `--dry-run` gives the same state as running `install`, except that the script stores no checksum in the
    // table.
    assert_eq!(by_script, state());
    let script = lab.redirect("uninstall --dry-run");
    lab.vm(&format!("sh {}", lab.file("uninstall.sh", &script).display()));
    assert_eq!(state(), untouched);
    assert!(lab.redirect_as(APP, "uninstall --dry-run").0);
}

#[test]
fn failed_command_leaves_rules_and_routes_unchanged() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    for arguments in [INSTALL, "uninstall", "show", "dns on"] {
        let (succeeded, text) = lab.redirect_as(APP, arguments);
        assert!(!succeeded && text.contains("run it as root"), "{arguments}: {text}");
    }
    lab.vm("ip link set lo down");
    let (succeeded, text) = lab.redirect_as(0, INSTALL);
    assert!(!succeeded && text.contains("ip link set lo up"), "{text}");
    assert_eq!(lab.vm("nft list ruleset; ip route show dev lo"), "");
}

#[test]
fn dns_is_redirected_while_the_resolver_runs() {
    let Some(mut lab) = NetworkLab::new() else {
        return;
    };
    let ask = |lab: &NetworkLab| lab.call("vm", APP, "udp", "198.18.0.20:53");
    lab.redirect("dns off");
    let (succeeded, text) = lab.redirect_as(0, "dns on");
    assert!(!succeeded && text.contains("install` first"), "{text}");

    // The sidecar's resolver is already running, so `install` redirects DNS at once.
    lab.redirect(&format!("{INSTALL} --redirect-dns"));
    assert_eq!(ask(&lab), "sidecar:15053");
    // Some applications use one socket for all their queries.
    let mut before = [lab.ask("vm", APP, "198.18.0.20:53"), lab.ask("vm", APP, "[fd18::20]:53")];
    lab.redirect("dns off");
    assert_eq!(ask(&lab), "peer:53");
    assert_eq!(before.each_mut().map(OpenConnection::again), ["peer:53", "peer:53"]);
    lab.redirect("dns on");
    assert_eq!(ask(&lab), "sidecar:15053");
    assert_eq!(before.each_mut().map(OpenConnection::again), ["sidecar:15053", "sidecar:15053"]);
    let text = lab.redirect("show");
    assert!(text.contains("DNS        to 127.0.0.53, 198.18.0.20, fd18::20 -> 15053"), "{text}");

    // With the sidecar stopped, its resolver does not run either. Callers must not be able to bypass the stopped sidecar.
    lab.stop_sidecar();
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "ConnectionRefused");
    assert!(lab.redirect("dns on").contains("nobody listens"));
    let text = lab.redirect(&format!("{INSTALL} --redirect-all-dns-traffic --exclude-outbound-ips 198.18.0.21"));
    assert!(text.contains("nobody listens on port 15053"), "{text}");
    assert_eq!(ask(&lab), "peer:53");
    lab.serve("vm", "resolver", 5678, "15053");
    lab.redirect("dns on");
    assert_eq!(ask(&lab), "resolver:15053");
    assert_eq!(lab.call("vm", APP, "udp", "198.18.0.21:53"), "peer:53");
}

#[test]
fn removed_ruleset_is_restored() {
    let Some(mut lab) = NetworkLab::new() else {
        return;
    };
    let settings = lab.file("redirect.yaml", "kuma_dp_user: 5678\ninbound_ports: [8080]\n");
    lab.begin(&format!("keep --config {}", settings.display()));
    let wait = |lab: &NetworkLab| {
        lab.vm("timeout 10 sh -c 'until nft list table inet ursa 2>&1 | tr -d \\\\n | grep -q sum-.*redirect; do :; done'")
    };
    wait(&lab);
    // Debian's nftables.service removes the rules like this when it starts and stops. They must come back every time.
    for removal in ["flush ruleset", "delete table inet ursa", "flush table inet ursa"] {
        lab.vm(&format!("nft {removal}"));
        wait(&lab);
        assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "sidecar:15006", "{removal}");
    }
    // If a later `install` changes the settings, the running `keep` command must not restore the old ones.
    lab.redirect("install --kuma-dp-user 5678 --inbound-ports 8081");
    lab.vm("timeout 10 sh -c 'while nft list ruleset | grep -qw 8080; do :; done'");
    assert_eq!(lab.call("peer", 0, "tcp", "198.18.0.10:8080"), "app:8080");
}

#[test]
fn ruleset_is_reinstalled_after_a_reboot() {
    let Some(lab) = NetworkLab::new() else {
        return;
    };
    let root = lab.dir().join("root");
    let root = root.display();
    lab.redirect(&format!("{INSTALL} --exclude-inbound-ips 198.18.0.22 --persist --root {root}"));
    assert!(
        lab.redirect(&format!("show --root {root}"))
            .contains("After a reboot it is installed again")
    );
    let installed = lab.vm("nft list ruleset");
    lab.vm("nft flush ruleset");
    let text = lab.redirect(&format!("show --root {root}"));
    assert!(text.contains("systemctl restart ursa-redirect"), "{text}");

    let unit = lab.vm(&format!("cat {root}/etc/systemd/system/sysinit.target.wants/ursa-redirect.service"));
    assert!(
        unit.contains("transparent-proxy install --config /etc/ursa/redirect.yaml"),
        "{unit}"
    );
    lab.redirect(&format!("install --config {root}/etc/ursa/redirect.yaml"));
    assert_eq!(lab.vm("nft list ruleset"), installed);

    lab.redirect(&format!("uninstall --root {root}"));
    assert_eq!(lab.vm(&format!("find {root} -type f -o -type l")), "");
}

#[test]
fn machine_with_only_ipv6_can_look_up_virtual_ips() {
    let Some(lab) = NetworkLab::new() else { return };
    // `getent` calls `getaddrinfo` with `AI_ADDRCONFIG`.
    let finds_ipv4 = || lab.run("vm", "getent ahostsv4 241.7.9.4").status.success();
    lab.vm("ip -4 addr flush dev eth0; ip -4 addr flush dev eth1");
    lab.redirect(INSTALL);
    assert!(finds_ipv4());
    assert_eq!(lab.call("vm", APP, "tcp", "241.7.9.4:80"), "sidecar:15001");
    lab.redirect("uninstall --now");
    assert!(!finds_ipv4());
}
