# shellcheck shell=bash
# Sourced by test.sh: a mesh of machines with transparent proxies, as `ursactl vm` sets them up. Each machine is a network namespace.
# Needs tell.sh; $programs, $envoy and $out; and new namespaces for network, mounts and processes, so that all of it ends with the script.
: "${programs:?}" "${envoy:?}" "${out:?}"
# The folder of all programs and data. Unlike OUT, users other than root can reach it.
LAB=/run/lab
NET=198.18.77
# Envoy closes the connections of a replaced listener after this many seconds.
DRAIN=2
declare -A ZONES=([east]=$NET.2 [west]=$NET.3 [north]=$NET.4) pids
last_machine=9

on() { ip netns exec "$@"; }
ctl() { HOME=$LAB "$LAB/bin/ursactl" "$@" --address "$NET.1" --ca-file "$LAB/global/tls/ca.crt" --token-file "$LAB/global/admin-user-token"; }
api() { curl -fsS --cacert "$LAB/global/tls/ca.crt" -H "authorization: Bearer $(cat "$LAB/global/admin-user-token")" "https://$NET.1:5682$1"; }
# must COMMAND...: runs it once. If it fails, the test ends.
must() { "$@" >"$out/log/last" 2>&1 || { check "$*" "$(tail -n 5 "$out/log/last")" false; exit 1; }; }
apply() { must ctl apply --wait -f - <<<"$1"; }

# start NAME COMMAND...: runs it in the background, with the log NAME. The command must not be a function, or `stop` would not reach it.
start() { "${@:2}" >>"$out/log/$1" 2>&1 & pids[$1]=$!; disown; }
runs() { [ -e "/proc/${pids[$1]}" ]; }
has_ended() { ! runs "$1"; }
stop() { kill "${pids[$1]}"; until_ok "$1 stops" has_ended "$1"; }

# global: the network, the global control plane, and a mesh with identities.
global() {
  local resolv address
  resolv=$(readlink -m /etc/resolv.conf)
  must mount -t tmpfs -o mode=755 run /run
  mkdir -p "$LAB/bin" && touch "$LAB/envoy" "$LAB/grpc"
  must mount --bind "$programs" "$LAB/bin"
  must mount --bind "$envoy" "$LAB/envoy"
  must mount --bind "$out/grpc" "$LAB/grpc"
  # No nameserver runs at this address. The sidecars answer for the mesh, and no other name is needed.
  echo "nameserver $NET.1" >"$LAB/resolv.conf"
  [[ $resolv != /run/* ]] || install -D /dev/null "$resolv"
  must mount --bind "$LAB/resolv.conf" "$resolv"
  ip link set lo up
  # Without an address of its own, a bridge takes another one when a machine joins.
  must ip link add lan address 02:00:00:00:00:01 up type bridge
  for address in "$NET.1" "${ZONES[@]}"; do ip address add "$address/24" dev lan; done
  echo "{data_dir: $LAB/global, api: {address: '$NET.1:5682'}, diagnostics: {address: '$NET.1:5680'}, kds: {address: '$NET.1:5685'}}" >"$LAB/global.yaml"
  start global "$LAB/bin/global-cp" run --config "$LAB/global.yaml"
  until_ok "the global control plane runs" ctl get meshes
  apply '{type: Mesh, name: default}'
  apply '{type: MeshIdentity, name: identity, spec: {selector: {dataplane: {matchLabels: {}}},
    provider: {type: Bundled, bundled: {insecureAllowSelfSigned: true, autogenerate: {enabled: true}}}}}'
}

# zone NAME: a new zone, with its ingress.
zone() {
  local at=${ZONES[$1]}
  ctl token zone --zone "$1" --valid-for 24h >"$LAB/$1.token"
  echo "{zone: $1, data_dir: $LAB/$1, api: {address: '$at:5682'}, diagnostics: {address: '$at:5680'}, dp_server: {address: '$at:5678'},
    global: {addresses: ['$NET.1:5685'], ca_file: $LAB/global/tls/ca.crt, token_file: $LAB/$1.token}}" >"$LAB/$1.yaml"
  start_zone "$1"
  install -m 644 "$LAB/$1/tls/ca.crt" "$LAB/$1.crt"
  ctl token dataplane --name zone-ingress --workload zone-ingress --tag kuma.io/listener-zoneingress=enabled --valid-for 24h >"$LAB/ingress-$1.token"
  start "ingress-$1" "$LAB/bin/zone-ingress" run --cp-address "https://$at:5678" --ca-cert-file "$LAB/$1.crt" --address "$at" --readiness-address "$at" \
    --dataplane-token-file "$LAB/ingress-$1.token" --envoy "$LAB/envoy" --work-dir "$LAB/ingress-$1" --drain-time "${DRAIN}s"
  until_ok "the ingress of $1 is ready" curl -fsS -m 2 "http://$at:9902/ready"
}
start_zone() {
  start "$1" "$LAB/bin/zone-cp" run --config "$LAB/$1.yaml"
  until_ok "the zone $1 is ready" curl -fsS -m 2 "http://${ZONES[$1]}:5680/ready"
}

# machine ZONE WORKLOAD [PORT:PROTOCOL...]: a new machine with a sidecar, and the folder $LAB/WORKLOAD. Without ports, the workload only calls.
machine() {
  local zone=$1 name=$2 at=$NET.$((++last_machine)) port inbounds='' ports='' redirect=--redirect-inbound=false
  for port in "${@:3}"; do
    inbounds+="{port: ${port%:*}, name: port-${port%:*}, protocol: ${port#*:}}, " ports+=,${port%:*}
    redirect=--inbound-ports=${ports#,}
  done
  install -d -m 777 "$LAB/$name"
  must ip netns add "$name"
  must ip link add "$name" master lan up type veth peer name eth0 netns "$name"
  must on "$name" sh -ec "ip link set lo up; ip address add $at/24 dev eth0; ip link set eth0 up; ip route add default via $NET.1"
  echo "{type: Dataplane, mesh: default, name: $name, labels: {kuma.io/workload: $name}, networking: {address: $at, inbound: [$inbounds]}}" >"$LAB/$name/dataplane.yaml"
  ctl token dataplane --name "$name" --workload "$name" --valid-for 24h >"$LAB/$name/token"
  must on "$name" "$LAB/bin/dataplane" transparent-proxy install --kuma-dp-user 5678 --redirect-dns "$redirect"
  start "sidecar-$name" ip netns exec "$name" setpriv --reuid 5678 --regid 5678 --clear-groups "$LAB/bin/dataplane" run --transparent-proxy \
    --dataplane-file "$LAB/$name/dataplane.yaml" --dataplane-token-file "$LAB/$name/token" --cp-address "https://${ZONES[$zone]}:5678" \
    --ca-cert-file "$LAB/$zone.crt" --envoy "$LAB/envoy" --work-dir "$LAB/$name/work" --drain-time "${DRAIN}s"
  until_ok "the sidecar of $name is ready" on "$name" curl -fsS -m 2 http://127.0.0.1:9902/ready
  must on "$name" "$LAB/bin/dataplane" transparent-proxy dns on
}

# allowing ZONE/WORKLOAD...: prints a permission with which these workloads may call every service.
allowing() {
  local caller ids=''
  for caller; do ids+="{spiffeID: {type: Exact, value: 'spiffe://default.${caller%/*}.mesh.local/workload/${caller#*/}'}}, "; done
  echo "{type: MeshTrafficPermission, name: callers, spec: {rules: [{default: {allow: [$ids]}}]}}"
}
