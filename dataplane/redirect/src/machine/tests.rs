use super::*;

fn machine(files: &[(&str, &str)]) -> (tempfile::TempDir, MachineInspector) {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let machine = MachineInspector::at(dir.path());
    (dir, machine)
}

const TCP: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
    0: 00000000:08AE 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 501 1 0 100 0 0 10 0\n\
    1: 0100007F:177A 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 502 1 0 100 0 0 10 0\n\
    2: 0100007F:3A99 0A00120A:D431 01 00000000:00000000 00:00000000 00000000  5678        0 503 1 0 100 0 0 10 0\n\
    3: 0100007F:3A99 0A00120A:D432 06 00000000:00000000 00:00000000 00000000  5678        0 0 1 0 100 0 0 10 0\n";

#[test]
fn ports_of_ssh_are_found_where_it_runs_and_where_it_is_configured() {
    let (dir, machine) = machine(&[
        ("proc/net/tcp", TCP),
        ("proc/77/comm", "sshd\n"),
        (
            "etc/ssh/sshd_config",
            "#Port 1\nport 2200\nListenAddress 10.0.0.1\nListenAddress [::]:2201\nListenAddress ::1\nMatch User x\n",
        ),
        ("etc/ssh/sshd_config.d/a.conf", "Port=2202\n"),
        ("etc/ssh/sshd_config.d/a.conf.bak", "Port 3\n"),
        ("usr/lib/systemd/system/ssh.socket", "[Socket]\nListenStream=22\nAccept=no\n"),
        (
            "etc/systemd/system/ssh.socket.d/ports.conf",
            "[Socket]\nListenStream=\nListenStream=0.0.0.0:2203\n",
        ),
    ]);
    std::fs::create_dir_all(dir.path().join("proc/77/fd")).unwrap();
    for (fd, socket) in [("3", "socket:[501]"), ("4", "socket:[502]"), ("5", "/dev/null")] {
        std::os::unix::fs::symlink(socket, dir.path().join("proc/77/fd").join(fd)).unwrap();
    }
    // An SSH server listens on port 2222. Port 6010 is left out, because its socket is bound to loopback and so belongs to SSH port
    // forwarding.
    assert_eq!(machine.ssh_ports(), BTreeSet::from([22, 2200, 2201, 2202, 2203, 2222]));
}

#[test]
fn connections_of_the_sidecar_are_counted() {
    let (_dir, machine) = machine(&[("proc/net/tcp", TCP)]);
    assert_eq!(machine.connections(&[15001, 15006].into()), 1);
    assert_eq!(machine.connections(&[15006].into()), 0);
    assert!(machine.listens(SocketProtocol::Tcp, 2222) && !machine.listens(SocketProtocol::Tcp, 15001));
    assert!(!machine.listens(SocketProtocol::Udp, 2222));
}

#[test]
fn users_and_nameservers_are_read() {
    let (_dir, machine) = machine(&[
        ("etc/passwd", "root:x:0:0:root:/root:/bin/bash\nkuma-dp:x:5678:5678::/:/bin/false\n"),
        (
            "etc/resolv.conf",
            "search a.b\nnameserver 10.0.0.2\n#nameserver 9.9.9.9\nnameserver fe80::1%eth0\nnameserver 10.0.0.2\n",
        ),
    ]);
    assert_eq!(machine.local_user("kuma-dp"), Some(5678));
    assert_eq!(machine.local_user("kuma"), None);
    assert!(machine.has_user(5678) && !machine.has_user(567));
    assert_eq!(
        machine.nameservers(),
        ["10.0.0.2", "fe80::1"].map(|address| address.parse::<IpAddr>().unwrap())
    );
    assert_eq!(MachineInspector::at("/nowhere").nameservers(), [IpAddr::from([127, 0, 0, 1])]);
}

#[test]
fn addresses_and_routes_are_read() {
    const HEAD: &str = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n";
    let route = |interface: &str, to: u32, mask: u32| {
        let hex = |number: u32| format!("{:08X}", u32::from_ne_bytes(number.to_be_bytes()));
        format!("{interface}\t{}\t00000000\t0001\t0\t0\t0\t{}\t0\t0\t0\n", hex(to), hex(mask))
    };
    let virtual_ips = route("lo", 241 << 24, 0xff00_0000);
    let global = "fd180000000000000000000000000010 02 40 00 80     eth0\nfe800000000000000000000000000001 02 40 20 80     eth0\n";
    let local = "00000000000000000000000000000001 01 80 10 80       lo\n";

    let (_dir, only6) = machine(&[
        ("proc/net/route", &format!("{HEAD}{virtual_ips}")),
        ("proc/net/if_inet6", &format!("{global}{local}")),
    ]);
    assert_eq!(only6.routed(), BTreeSet::from(["241.0.0.0/8".to_owned()]));
    assert!(only6.has_ipv6() && !only6.has_passthrough6() && only6.lacks_ipv4());

    let (_dir, both) = machine(&[
        ("proc/net/route", &format!("{HEAD}{}", route("eth0", 242 << 24, 0xff00_0000))),
        (
            "proc/net/if_inet6",
            &format!("{global}00000000000000000000000000000006 01 80 00 80       lo\n"),
        ),
    ]);
    assert_eq!(both.routed(), BTreeSet::new());
    assert!(both.has_passthrough6() && !both.lacks_ipv4());
    // A machine whose network is not up yet does not count as IPv6-only.
    assert!(!MachineInspector::at("/nowhere").lacks_ipv4());
}
