#!/usr/bin/env python3
"""Moves two zones of machines from a real Kuma 2 to Ursa, by the commands of the guide, under calls.

    test.py PROGRAMS ENVOY OUT        `make test-migration` calls it

In:    KUMA, the path of kuma-cp, with kuma-dp and kumactl beside it. Needs root.
Out:   a line for each step, and the logs in OUT. Exit 0 if no allowed call failed, and no forbidden call reached a server.
Note:  HOLD=SECONDS keeps everything running after a failure; `OUT/enter COMMAND` then runs a command on the workstation.
"""

import json
import os
import re
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import calls
import hosts
from hosts import WORK, say, shell, start, wait, wait_for

HERE = Path(__file__).resolve().parent
GUIDE = HERE.parents[2] / "docs/guides/migrate-from-kuma.md"
ZONES = ["east", "west"]
SWITCHING = {zone: threading.Lock() for zone in ZONES}
# The zone of each machine, its HTTP service and its TCP service, and its other tags.
MACHINES = {
    "web-1": ("east", ["web"], {"team": "shop"}),
    "dev-1": ("east", ["dev"], {"env": "dev"}),
    "backend-1": ("east", ["backend", "store_db"], {"version": "v1"}),
    "backend-2": ("east", ["backend", "store_db"], {"version": "v2"}),
    "web-2": ("west", ["web"], {"team": "shop"}),
    "orders-1": ("west", ["orders", "queue"], {}),
    "orders-2": ("west", ["orders", "queue"], {}),
    "batch-1": ("west", ["batch"], {}),
    "edge-1": ("east", [], {"kuma.io/service": "edge"}),
}
# The machine that lists its outbounds, the built-in gateway, and the machine whose Dataplane has an IPv6 address.
LISTING, GATEWAY, IPV6 = "batch-1", "edge-1", "backend-2"
NOT_REDIRECTED = {LISTING, GATEWAY}
PORTS = [(8080, "http"), (5432, "tcp")]
callers: list[calls.Caller] = []
# The installer needs systemd, so ../vms/moved.sh runs its block.
unused = {block for block in re.findall(r"```bash\n(.*?)```", GUIDE.read_text(), re.DOTALL) if "install.sh" not in block}
BLOCKS = list(unused)


def guide(words: str, machine: str = "web-1", zone: str = "") -> str:
    """Runs the guide's block that has these words, for another machine or zone than the guide's."""
    [block] = [block for block in BLOCKS if words in block]
    unused.discard(block)
    script = block.replace("web-1", machine).replace("east", zone or MACHINES[machine][0])
    script = re.sub("/etc/ursa|/etc/systemd/system|/var/lib", f"{WORK}/{machine}", script).replace("/opt/ursa", f"{WORK}/bin")
    if machine == IPV6:
        script = script.replace("migrate withdraw", "migrate withdraw --has-ipv4")
    if machine in NOT_REDIRECTED:
        script = script.replace(" --transparent-proxy", "")
    # These machines have no systemd.
    printed = shell(script.replace(" --persist", ""), machine if block.startswith("# On web-1") else "")
    with open("log/guide.log", "a") as log:
        print(time.strftime("%H:%M:%S"), script, printed, sep="\n", file=log)
    for doubt in ["get the change later", "Kuma cannot confirm"]:
        if doubt in printed:
            calls.fault(f"`{words}` has printed: {printed}")
    return printed


def each(work: Callable[[str], object], names: Iterable[str]) -> None:
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, names))


def address_of(machine: str) -> str:
    return hosts.ipv6(machine) if machine == IPV6 else socket.gethostbyname(machine)


def start_kuma(name: str) -> None:
    host = f"kuma-{name}"
    shell(f"""openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={host} -addext subjectAltName=DNS:{host} \
        -keyout {host}.key -out {host}.crt""")
    mode = "global"
    if name != "global":
        mode = f"""zone KUMA_MULTIZONE_ZONE_NAME={name} KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS=grpcs://kuma-global:5685 \
            KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE=kuma-global.crt"""
    start(host, "cp", f"KUMA_MODE={mode} KUMA_GENERAL_TLS_CERT_FILE={host}.crt KUMA_GENERAL_TLS_KEY_FILE={host}.key kuma-cp run")
    wait_for(f"curl -fsS localhost:5681/global-secrets/admin-user-token | jq -r .data | base64 -d >{host}.token", host)
    if name == "global":
        shell(f"kumactl apply -f '{HERE}/kuma.yaml' --var outsider={socket.gethostbyname('outsider')}", host)
        return
    wait_for(f"kumactl generate zone-token --zone {name} --scope ingress,egress --valid-for 24h >{host}/token", "kuma-global")
    egress = f"{host}-out"
    shell(f"cp {host}/token {egress}")
    listener = {"address": socket.gethostbyname(egress), "port": 10002}
    start_kuma_dp(egress, name, {"type": "ZoneEgress", "name": "egress", "networking": listener}, "--proxy-type egress")
    address = socket.gethostbyname(host)
    networking = {"address": address, "port": 10001, "advertisedAddress": address, "advertisedPort": 10001}
    start_kuma_dp(host, name, {"type": "ZoneIngress", "name": "ingress", "networking": networking}, "--proxy-type ingress")


def start_kuma_dp(host: str, zone: str, resource: object, flags: str = "") -> None:
    Path(host, "old.json").write_text(json.dumps(resource))
    Path(host, "kuma-dp.service").write_text(
        f"User=kuma-dp\nExecStart=env KUMA_DNS_PROXY_PORT=15053 kuma-dp run {flags} --cp-address https://kuma-{zone}:5678 --drain-time 15s "
        f"--ca-cert-file {WORK}/kuma-{zone}.crt --dataplane-file {host}/old.json --dataplane-token-file {WORK}/{host}/token\n"
    )
    shell("systemctl enable --now kuma-dp", host)


def start_machine(name: str) -> None:
    zone, services, tags = MACHINES[name]
    inbounds = []
    for service, (port, protocol) in zip(services, PORTS, strict=False):
        inbounds.append({"port": port, "tags": {"kuma.io/service": service, "kuma.io/protocol": protocol, **tags}})
        calls.serve(name, port)
    wait_for(f"kumactl generate dataplane-token --name {name} --valid-for 24h >{name}/token", f"kuma-{zone}")
    networking: dict[str, object] = {"address": address_of(name), "inbound": inbounds}
    if name == GATEWAY:
        networking["gateway"] = {"type": "BUILTIN", "tags": tags}
    elif name == LISTING:
        inbounds[0] |= {"port": 18080, "servicePort": 8080}
        networking["outbound"] = [{"port": 20001, "tags": {"kuma.io/service": "queue"}}]
    else:
        shell("kumactl install transparent-proxy --kuma-dp-user kuma-dp --redirect-dns", name)
        networking["transparentProxying"] = {"redirectPortInbound": 15006, "redirectPortOutbound": 15001}
    start_kuma_dp(name, zone, {"type": "Dataplane", "mesh": "default", "name": name, "networking": networking})


def start_ursa(name: str) -> None:
    settings: dict[str, object] = {"data_dir": f"{WORK}/{name}/data", "tls": {"extra_sans": [name]}}
    if name != "global":
        shell(f"ursactl token zone --context global --zone {name} --valid-for 365d >{name}/token")
        to_global = {"addresses": ["global:5685"], "ca_file": f"{WORK}/global/data/tls/ca.crt", "token_file": f"{WORK}/{name}/token"}
        settings |= {"zone": name, "global": to_global}
    Path(name, "cp.yaml").write_text(json.dumps(settings))
    start(name, "cp", f"{'global' if name == 'global' else 'zone'}-cp run --config {name}/cp.yaml")
    ca = f"{name}/data/tls/ca.crt"
    wait_for(f"ursactl login {name}:5682 --ca-file {ca} --token-file {name}/data/admin-user-token")
    if name == "global":
        shell("ursactl apply -f - <<<'{type: Mesh, name: default}'")
        return
    token = f"{name}/ingress.token"
    tags = "--tag kuma.io/listener-zoneingress=enabled --tag kuma.io/listener-zoneegress=enabled"
    wait_for(f"ursactl token dataplane --workload zone-ingress {tags} --valid-for 365d >{token}")
    flags = f"--cp-address https://{name}:5678 --ca-cert-file {ca} --dataplane-token-file {token}"
    start(name, "ingress", f"zone-ingress run {flags} --egress-port 10002 --address {socket.gethostbyname(name)}")


def start_calls() -> None:
    for service in ["backend", "store_db", "orders", "queue"]:
        servers = {name for name, (_, services, _) in MACHINES.items() if service in services}
        callers.extend(calls.Caller(web, f"{service}.mesh", 80, servers) for web in ["web-1", "web-2"])
        callers.append(calls.Caller("dev-1", f"{service}.mesh", 80, set()))
        for server in servers:
            callers.append(calls.Caller("outsider", address_of(server), PORTS[MACHINES[server][1].index(service)][0], set()))
    callers.append(calls.Caller("orders-2", "backend.mesh", 80, {"backend-1", "backend-2"}))
    callers.append(calls.Caller(LISTING, "127.0.0.1", 20001, {"orders-1", "orders-2"}))
    callers.append(calls.Caller("orders-2", "store_db.mesh", 80, set()))
    callers.append(calls.Caller("outsider", GATEWAY, 8000, {"backend-1", "backend-2"}))
    calls.serve("outsider", 80)
    callers.append(calls.Caller("web-2", "bank.mesh", 80, {"outsider"}))
    callers.append(calls.Caller("dev-1", "bank.mesh", 80, set()))
    for caller in callers:
        is_remote = len({MACHINES[name][0] for name in MACHINES.keys() & {caller.host, *caller.servers}}) > 1
        caller.is_pinned = is_remote and caller.target in ["backend.mesh", "orders.mesh"]
        hosts.thread_on(caller.host, caller.run)
    wait(have_tried_all)


def have_tried_all() -> None:
    late = [f"{one.host} to {one.target}: {dict(one.answers)}, {one.last}" for one in callers if not one.has_tried_all()]
    assert not late, "\n".join(late)


def reached(state: str) -> None:
    """Waits until each allowed caller has reached the instances of its service in this state, and each other one has tried."""
    for caller in callers:
        caller.judge(True)
    wait(have_tried_all)
    say(f"ok      {state}")


def move(machine: str, unit: str = "ursa-sidecar") -> None:
    zone = MACHINES[machine][0]
    own = [caller for caller in callers if machine in [caller.host, caller.target]]
    # `migrate status` fails while another machine of the zone is withdrawn.
    with SWITCHING[zone]:
        guide("migrate withdraw", machine)
        shell(f"install -m 600 -o kuma-dp ursa/dataplanes/{zone}/default/{machine}.yaml {machine}.token {machine}")
        shell(f"install -m 600 -o kuma-dp {zone}/data/tls/ca.crt {machine}/zone-ca.crt")
        for caller in own:
            caller.judge(False)
        guide(f"enable --now {unit}", machine)
        guide("migrate status --context east", machine)
    if unit == "ursa-sidecar":
        wait_for(f"test -s {machine}/{unit}/stored-config")
    for caller in own:
        caller.judge(True)


def refused(command: str, reason: str) -> None:
    printed = shell(f"if {command}; then exit 1; fi")
    assert reason in printed, printed


def test() -> None:
    start_kuma("global")
    each(start_kuma, ZONES)
    each(start_machine, MACHINES)
    for name in ["global", *ZONES]:
        start_ursa(name)
        guide("ursactl login", zone=name)
    start_calls()
    reached("Kuma runs the mesh")

    # These make the export longer than one page of Kuma's default size, at which kumactl stops.
    secrets = "".join(f"---\n{{type: Secret, mesh: default, name: a-{number}, data: YQ==}}\n" for number in range(100))
    shell(f"kumactl apply -f - <<<'{secrets}'; kumactl export --profile all --include-admin >log/kumactl-export.log", "kuma-global")
    guide("ursactl migrate -f")
    withdraw = "ursactl migrate withdraw --context east --kuma kuma-east -f ursa/dataplanes/east/default"
    refused(withdraw, "issues no such certificates")
    refused("ursactl migrate status --context east --kuma kuma-east", "only one control plane knows")
    guide("-f ursa/resources")
    wait(lambda: refused(withdraw, "lacks its converted services"))
    guide("for each zone", zone="east")
    refused(withdraw, "no zone has the services batch, orders, queue")
    guide("for each zone", zone="west")
    wait(lambda: refused(withdraw, "--has-ipv4"))
    shell("ursactl delete --context global meshgateway edge --wait")
    refused(f"{withdraw}/{GATEWAY}.yaml", "has its ports 8000")
    shell("""ursactl apply --context global --set kuma --wait -f - <<<'{type: MeshExternalService, name: far,
        labels: {ursa.io/egress-zone: north}, spec: {match: {port: 80}, endpoints: [{address: 10.77.0.1, port: 80}]}}'""")
    refused(withdraw, "no egress for the external services far:")
    assert "far deleted" in guide("-f ursa/resources")
    wait_for("ursactl migrate status --context global | grep '0 moved, 9 left'")
    refused("ursactl migrate identities --context global", "must move first")
    wait_for("ursactl check --context global >log/check-at-start.log")

    each(move, ["backend-1", "orders-1"])
    reached("one instance of each service has moved")
    each(move, ["dev-1", "web-2", GATEWAY])
    reached("the gateway, an allowed caller, and one that Kuma denies by a tag, have moved")
    move("backend-1", "kuma-dp")
    reached("backend-1 has gone back")
    assert "4 moved, 5 left" in guide("status --context global")
    each(move, ["backend-2", LISTING])
    each(move, ["backend-1", "orders-2"])
    reached("all servers have moved")
    move("web-1")
    assert "9 moved, 0 left" in guide("status --context global")
    shell("kill $(cat kuma-*/*.pid)")
    each(lambda machine: guide("kumactl uninstall", machine), MACHINES.keys() - NOT_REDIRECTED)
    assert not any("KUMA" in shell("iptables-save; iptables-legacy-save", machine) for machine in MACHINES)
    reached("Kuma and its rules are gone")

    guide("identities --context global\n")
    again = "ursactl apply --context global -R -f ursa/resources --set kuma --prune"
    refused(again, "names only IDs of Kuma 2")
    reached("all proxies have new certificates")
    guide("--finish")
    refused(again, "would bring back Kuma's CA")
    applied = guide("stored.yaml")
    assert "store unchanged" in applied and not re.search(" (changed|created|deleted)$", applied, re.MULTILINE), applied
    reached("the old IDs are gone")
    assert "URI=spiffe://default.east.mesh.local/workload/web" in callers[0].last, callers[0].last
    assert "trustDomain: default\n" not in shell("ursactl get meshtrusts --context east -o yaml")
    assert "complete" in guide("status --context global")
    assert not unused, f"these blocks of the guide did not run: {unused}"
    wait_for(f"""source '{HERE}/../at-rest.sh'; is_at_rest curl -fsS --cacert global/data/tls/ca.crt \
        -H "authorization: Bearer $(cat global/data/admin-user-token)" https://global:5682/_in-effect""")


def main() -> int:
    if not os.environ.get("KUMA"):
        print("SKIPPED the move of machines: set KUMA to the path of kuma-cp")
        return 0
    folder, envoy, out = (Path(argument).resolve() for argument in sys.argv[1:])
    if not os.environ.get("IN_NAMESPACES"):
        out.mkdir(parents=True, exist_ok=True)
        for log in out.glob("*.log"):
            log.unlink()
        enter = f"nsenter -t {os.getpid()} -n -m --pid=/proc/{os.getpid()}/ns/pid_for_children"
        enter += f' env -i -C {WORK} HOME={WORK} PATH={WORK}/bin:"$PATH"'
        (out / "enter").write_text(f'#!/bin/sh\nexec {enter} "$@"\n')
        (out / "enter").chmod(0o755)
        flags = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", ["unshare", *flags, "env", "IN_NAMESPACES=1", sys.executable, "-B", *sys.argv])
    hold = int(os.environ.get("HOLD") or 0)
    programs = {name: folder / name for name in ["global-cp", "zone-cp", "zone-ingress", "dataplane", "ursactl"]}
    programs |= {name: Path(os.environ["KUMA"]).resolve().with_name(name) for name in ["kuma-cp", "kuma-dp", "kumactl"]}
    planes = [prefix + name for prefix in ["", "kuma-"] for name in ["global", *ZONES]]
    planes += [f"kuma-{zone}-out" for zone in ZONES]
    os.umask(0o022)
    hosts.create([*planes, *MACHINES, "outsider"], programs | {"envoy": envoy, "systemctl": HERE / "systemctl"}, out)
    try:
        test()
    except AssertionError as error:
        traceback.print_exc()
        calls.fault(f"a step: {str(error)[:80]}")
    shell("rm -rf log/ursa; cp -r kuma.yaml ursa log || true")
    shell("for what in check events; do ursactl $what --context global >log/$what.log || true; done")
    allowed, forbidden = (sum(one.total for one in callers if bool(one.servers) == is_allowed) for is_allowed in [True, False])
    say(f"{allowed} allowed calls, {forbidden} forbidden calls, {len(calls.faults)} faults. The logs are in {out}")
    time.sleep(hold if calls.faults else 0)
    return 1 if calls.faults else 0


if __name__ == "__main__":
    sys.exit(main())
