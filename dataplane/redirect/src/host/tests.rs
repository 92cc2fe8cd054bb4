use super::*;
use std::os::unix::fs::symlink;

/// A fake machine whose files are in a temporary folder. It runs no real `nft` or `ip` commands.
struct Fake {
    dir: tempfile::TempDir,
    host: RedirectInstaller,
}

impl Fake {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let tool = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fakes/tool");
        for name in ["nft", "ip"] {
            symlink(&tool, path.join(name)).unwrap();
        }
        for (file, text) in [
            ("proc/self/status", "CapEff:\t000001ffffffffff\n"),
            ("proc/net/if_inet6", "00000000000000000000000000000001 01 80 10 80       lo\n"),
            ("etc/passwd", "kuma-dp:x:5678:5678::/:/bin/false\n"),
        ] {
            std::fs::create_dir_all(path.join(file).parent().unwrap()).unwrap();
            std::fs::write(path.join(file), text).unwrap();
        }
        let host = RedirectInstaller {
            tools: NetworkTools {
                nft: path.join("nft"),
                ip: path.join("ip"),
            },
            machine: MachineInspector::at(path),
            files: SystemdFiles::below(path.join("root")),
        };
        Self { dir, host }
    }

    fn fail(&self, tool: &str, said: &str) {
        std::fs::write(self.dir.path().join(format!("fail-{tool}")), said).unwrap();
    }

    /// Runs an installation that must fail. Returns the error message and the recorded calls of `ip`.
    fn install(&self) -> (String, Vec<String>) {
        let config = Config {
            inbound_ports: vec!["8080".parse().unwrap()],
            ..Config::default()
        };
        let error = self.host.install(&config, Some(Path::new("/usr/bin/dataplane"))).unwrap_err();
        let calls = std::fs::read_to_string(self.dir.path().join("calls")).unwrap_or_default();
        let calls = calls
            .lines()
            .filter_map(|line| line.strip_prefix("ip "))
            .filter(|call| !call.ends_with("show"));
        let root = self.dir.path().join("root/etc");
        let files = ["ursa/redirect.yaml", "systemd/system/ursa-redirect.service"].map(|file| root.join(file).exists());
        assert_eq!(files, [false, false], "files are left");
        (error.to_string(), calls.map(str::to_owned).collect())
    }
}

#[test]
fn failed_install_is_explained_and_rolled_back() {
    const RULE: &str = "/dev/stdin:70:3-9: Error: Could not process rule: No such file or directory\n\t\tredirect";
    const SYNTAX: &str = "/dev/stdin:9:1-2: Error: syntax error, unexpected string";
    for (said, wanted) in [
        (RULE, "modprobe -a nf_tables nft_chain_nat"),
        (SYNTAX, "nft v0.8.2 does not understand"),
        ("Error: Operation not permitted", "run it as root"),
        ("Error: something else", "something else"),
    ] {
        let fake = Fake::new();
        fake.fail("nft", said);
        let (error, calls) = fake.install();
        assert!(error.contains(wanted), "{said}: {error}");
        let (done, undone) = calls.split_at(4);
        assert_eq!(done[0], "route replace 241.0.0.0/8 dev lo");
        assert_eq!(done[3], "-6 addr add ::6/128 dev lo");
        let taken_back = [
            "-6 addr del ::6/128 dev lo",
            "route del 243.0.0.0/8 dev lo",
            "route del 242.0.0.0/8 dev lo",
            "route del 241.0.0.0/8 dev lo",
        ];
        assert_eq!(undone, taken_back, "{said}");
    }
}

#[test]
fn missing_tools_and_privileges_are_reported() {
    let fake = Fake::new();
    std::fs::remove_file(fake.dir.path().join("nft")).unwrap();
    let (error, calls) = fake.install();
    assert!(error.contains("apt-get install nftables") && calls.len() == 8, "{error}");

    let fake = Fake::new();
    std::fs::remove_file(fake.dir.path().join("ip")).unwrap();
    assert!(fake.install().0.contains("apt-get install iproute2"));

    let fake = Fake::new();
    std::fs::write(fake.dir.path().join("proc/self/status"), "CapEff:\t0000000000000000\n").unwrap();
    let (error, calls) = fake.install();
    assert!(error.contains("sudo") && calls.is_empty(), "{error}");
}

#[test]
fn failed_install_keeps_existing_routes() {
    let fake = Fake::new();
    let lo = |first: u32| {
        let hex = |number: u32| format!("{:08X}", u32::from_ne_bytes(number.to_be_bytes()));
        format!("lo\t{}\t00000000\t0001\t0\t0\t0\t{}\t0\t0\t0\n", hex(first << 24), hex(0xff00_0000))
    };
    let routes = format!("Iface\n{}{}{}", lo(241), lo(242), lo(243));
    std::fs::write(fake.dir.path().join("proc/net/route"), routes).unwrap();
    fake.fail("nft", "Error: something");
    let (_, calls) = fake.install();
    assert!(!calls.iter().any(|call| call.starts_with("route del")), "{calls:?}");
}

#[test]
fn capture_all_loads_the_nftables_table_before_the_routes() {
    let fake = Fake::new();
    fake.fail("nft", "Error: No such file or directory");
    let config = Config {
        capture_all: true,
        ..Config::default()
    };
    let script = plan::script(&fake.host.plan(&config, None).unwrap().1);
    assert!(
        script.find("table inet ursa").unwrap() < script.find("route replace").unwrap(),
        "{script}"
    );
}
