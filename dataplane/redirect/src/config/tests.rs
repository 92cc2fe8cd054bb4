use super::*;

/// A machine with Kuma's user, and an SSH server at 2222.
fn machine() -> (tempfile::TempDir, MachineInspector) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("etc/ssh")).unwrap();
    std::fs::write(dir.path().join("etc/passwd"), "kuma-dp:x:5679:5679::/:/bin/false\n").unwrap();
    std::fs::write(dir.path().join("etc/ssh/sshd_config"), "Port 2222\n").unwrap();
    let machine = MachineInspector::at(dir.path());
    (dir, machine)
}

fn resolve(yaml: &str) -> Result<RulesetSettings, String> {
    let (dir, machine) = machine();
    let file = dir.path().join("redirect.yaml");
    std::fs::write(&file, yaml).unwrap();
    let config: Config = ursa_runtime::config::load_with_env(Some(&file), [], ()).map_err(|error| error.to_string())?;
    config.resolve(&machine).map_err(|error| error.to_string())
}

fn inbound(yaml: &str) -> String {
    let ports = resolve(yaml).unwrap().inbound;
    let ports = ports.iter().map(|(ports, sidecar)| format!("{ports}:{sidecar}"));
    ports.collect::<Vec<_>>().join(" ")
}

#[test]
fn captured_ports_do_not_overlap() {
    assert_eq!(inbound("inbound_ports: [8080]"), "8080:15006");
    assert_eq!(
        inbound("inbound_ports: [8080, 8081, 8000-8080, 9090]"),
        "8000-8081:15006 9090:15006"
    );
    assert_eq!(
        inbound("{inbound_ports: [8000-8010], exclude_inbound_ports: [8005, 1-8001]}"),
        "8002-8004:15006 8006-8010:15006"
    );
    assert_eq!(inbound("capture_all: true"), "1-21:15006 23-2221:15006 2223-65535:15006");
    assert_eq!(inbound("{capture_all: true, inbound_ports: [80]}"), "80:15006");
    assert_eq!(inbound("redirect_inbound: false"), "");
    assert_eq!(
        inbound(
            "{capture_all: true, exclude_inbound_ports: [3000-65535], other_sidecars: [{inbound_ports: [80], redirect_inbound_port: 16006}]}"
        ),
        "80:16006 1-21:15006 23-79:15006 81-2221:15006 2223-2999:15006"
    );
}

#[test]
fn exclusion_with_commas_is_not_split() {
    let settings = resolve("redirect_inbound: false\nexclude_outbound_ports_for_uids: '53,3000-5000:106-108'").unwrap();
    assert_eq!(settings.free_user_ports, ["53,3000-5000:106-108".parse().unwrap()]);
}

#[test]
fn user_of_the_sidecar_is_found_as_kuma_finds_it() {
    let user =
        |yaml: &str| resolve(&format!("redirect_inbound: false\n{yaml}")).map(|settings| settings.proxies.into_iter().collect::<Vec<_>>());
    assert_eq!(user(""), Ok(vec![5679]));
    assert_eq!(user("kuma_dp_user: 77"), Ok(vec![77]));
    assert_eq!(user("kuma_dp_user: kuma-dp"), Ok(vec![5679]));
    assert!(user("kuma_dp_user: nobody-has-this-name").unwrap_err().contains("no user"));
    let without = Config {
        redirect_inbound: false,
        ..Config::default()
    };
    assert_eq!(without.resolve(&MachineInspector::at("/nowhere")), Err(Error::NoDefaultUser));
}

#[test]
fn invalid_redirect_settings_are_rejected() {
    for (yaml, wanted) in [
        ("", "which ports does the application listen on"),
        ("inbound_ports: [22]", "SSH listens on port 22"),
        ("inbound_ports: [80, 2000-3000]", "SSH listens on port 2222"),
        ("inbound_ports: [15006]", "15006 is the sidecar's own"),
        ("{inbound_ports: [80], redirect_dns_port: 15006}", "two purposes"),
        ("{inbound_ports: [80], redirect_dns_port: 0}", "a port is missing"),
        (
            "{inbound_ports: [80], other_sidecars: [{inbound_ports: [81]}]}",
            "a port is missing",
        ),
        (
            "{inbound_ports: [80], other_sidecars: [{inbound_ports: [70-90], redirect_inbound_port: 16006}]}",
            "port 80 belongs to two sidecars",
        ),
        (
            "{inbound_ports: [80], redirect_dns: true, redirect_all_dns_traffic: true}",
            "only one",
        ),
        ("inbound_ports: [80;]", "not a port or range"),
        ("inbound_port: [80]", "did you mean `inbound_ports`"),
        ("exclude_outbound_ports_for_uids: a:1:2", "not a rule PROTOCOL:PORTS:USER"),
        ("exclude_outbound_ips: [10.0.0.0/33]", "not an address or network"),
    ] {
        let error = resolve(yaml).unwrap_err();
        assert!(error.contains(wanted), "{yaml}: {error}");
    }
}
