#!/usr/bin/env bash
# Shows a mesh over two zones of virtual machines, made by Ursa's installer: services call each other by name, while a machine reboots, one dies and a zone
# is upgraded. Then one zone moves behind a NAT, and the other is drained. Stays up until Ctrl-C.
#
#   demo.sh PROGRAMS ENVOY [OUT]        `make demo-vm` calls it
#
# In:    PROGRAMS, the folder with the programs of Ursa, echo-workload among them; what build.sh made. CHECK=1: ends by itself. SUITE, as for up.sh.
# Out:   OUT (target/demo-vm): report.json, logs; with CHECK=1 the last line is `N passed, N failed`. Exit 0 if all was as it should be.
# Note:  the machines, their network and the global control plane are its own, and removed at the end.
set -euo pipefail
: "${LAN_NS:=vm-demo}" "${LAN:=198.18.98}"
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
: "${CHECK:=}" "${PATIENCE:=180}"
[ "$CHECK" != 0 ] || CHECK=
as_root "$@"
programs=$(readlink -f "$1") envoy=$(readlink -f "$2") out=${3:-target/demo-vm}
for program in "$programs"/{global-cp,zone-cp,zone-ingress,dataplane,ursactl,echo-workload} "$envoy"; do [ -x "$program" ] || die "$program is missing"; done
mkdir -p "$out"
out=$(readlink -f "$out")
rm -rf "$out"/{global,data,log}
mkdir -p "$out/data"
source "$HERE/mesh.sh"
source "$HERE/../tell.sh"

# The machines of a zone: first the one that is the zone.
east=(demo-east demo-desk demo-web-1) west=(demo-west demo-shop demo-web-2)
machines=("${east[@]}" "${west[@]}")
for name in "${machines[@]}"; do [ ! -e "$TOP/state/$name" ] || die "a machine $name is there already: $HERE/down.sh ${machines[*]}"; done

exec 3>&1 4>&2
finish() {
  local code=$?
  exec >&3 2>&4                              # it may have been interrupted in a command whose output goes elsewhere
  trap '' INT TERM
  [ "$code" = 0 ] || [ "$failed" != 0 ] || [ "${reported:-}" ] || check "all steps ran to their end" "exit code $code" false
  [ "${reported:-}" ] || report demo-vm || true
  global_stop || true
  "$HERE/down.sh" "${machines[@]}"
  rm -rf "$out"/{global,bundles}
  [ ! "$CHECK" ] || printf '%d passed, %d failed\n' "$(grep -c '^passed' "$out/told")" "$failed"
  [ "$failed" = 0 ] || exit 1
  exit 0
}
trap finish EXIT
trap 'exit 130' INT TERM

# ctl COMMAND...: `ursactl`, as an administrator of the global control plane.
ctl() {
  on lan env URSACTL_ADDRESS="$LAN.1:5682" URSACTL_CA_FILE="$out/global/tls/ca.crt" URSACTL_TOKEN_FILE="$out/global/admin-user-token" \
    URSACTL_CONFIG="$out/data/none" "$programs/ursactl" "$@"
}
has() { "${@:2}" 2>&1 | grep -q -- "$1"; }

# --- 1 ------------------------------------------------------------------------------------------------------------------

step "1. Six virtual machines, and a global control plane outside of them"
since=$(now)
bundle 1.0.0 >"$out/log/bundle" 2>&1
did "make vm-bundle: packages and installer are one file" "$since"
since=$(now)
"$HERE/up.sh" "${machines[@]}" >"$out/log/machines"
did "six machines with Debian and systemd have started" "$since"
global_start
until_ok "the global control plane is ready" has_mesh
since=$(now) jobs=()
for name in "${machines[@]}"; do unpack "$name" 1.0.0 & jobs+=($!); done
for job in "${jobs[@]}"; do wait "$job"; done
did "each machine has the bundle" "$since"
# For later, beside everything else.
bundle 1.1.0 >"$out/log/next-bundle" 2>&1 &
next=$!

# --- 2 ------------------------------------------------------------------------------------------------------------------

# zone NAME: its first machine becomes the zone.
zone() {
  ctl zone enroll "$1" 2>/dev/null | give "demo-$1"
  on "demo-$1" /root/ursa-1.0.0-linux-amd64/install.sh --token-file /root/token >"$out/log/zone-$1" 2>&1 || { cat "$out/log/zone-$1"; return 1; }
}
# service ZONE NAME MACHINE: a program at port 8080 of the machine, and its sidecar. The program ends after its sidecar, which passes on its last answers.
service() {
  on "$3" sh -c 'cat >/usr/local/bin/app && chmod 755 /usr/local/bin/app' <"$programs/echo-workload"
  on "$3" sh -c 'printf "[Unit]\nBefore=ursa-sidecar@%s.service\n[Service]\nExecStart=/usr/local/bin/app --listen 0.0.0.0:8080 --instance %s --zone %s\n[Install]\nWantedBy=multi-user.target\n" "$@" >/etc/systemd/system/app.service
    systemctl enable --now --quiet app' sh "$2" "$3" "$1"
  on "demo-$1" ursactl vm invite "$2" 2>/dev/null | give "$3"
  on "$3" /root/ursa-1.0.0-linux-amd64/install.sh --token-file /root/token --port 8080 --protocol http >"$out/log/service-$3" 2>&1 || { cat "$out/log/service-$3"; return 1; }
}

step "2. Two zones, east and west, and four services"
since=$(now)
zone east & zone west
wait $!
did "ursactl zone enroll, then install.sh --token-file on the machine: both zones are online" "$since"
since=$(now) jobs=()
while read -r place name machine; do service "$place" "$name" "$machine" & jobs+=($!); done <<'TEXT'
east desk demo-desk
east web demo-web-1
west shop demo-shop
west web demo-web-2
TEXT
for job in "${jobs[@]}"; do wait "$job"; done
did "ursactl vm invite, then install.sh --token-file --port 8080 on theirs: four services are in the mesh, web in both zones" "$since"

# --- 3 ------------------------------------------------------------------------------------------------------------------

# get MACHINE URL: the text of the answer, and its status.
get() { on "$1" curl -sS -m 5 -w '\n%{http_code}' "$2"; }
web=http://web.mzsvc.mesh.local:8080/ web_east=http://web.svc.mesh.local:8080/ shop=http://shop.svc.west.mesh.local:8080/
# calls_are STATUS
calls_are() {
  until_ok "desk calls $web: $1" has "^$1$" get demo-desk "$web"
  until_ok "shop calls it too: $1" has "^$1$" get demo-shop "$web"
  until_ok "desk calls $shop: $1" has "^$1$" get demo-desk "$shop"
}

step "3. Calls by name, with certificates and a permission"
cat >"$out/data/mesh.yaml" <<'YAML'
type: MeshIdentity
mesh: default
name: identity
spec:
  selector: { dataplane: { matchLabels: {} } }
  provider: { type: Bundled, bundled: { insecureAllowSelfSigned: true, autogenerate: { enabled: true } } }
---
type: MeshMultiZoneService
mesh: default
name: web
spec:
  selector: { meshService: { matchLabels: { kuma.io/display-name: web } } }
  ports: [{ port: 8080, appProtocol: http }]
YAML
cat >"$out/data/permission.yaml" <<'YAML'
type: MeshTrafficPermission
mesh: default
name: desk-and-shop
spec:
  rules:
    - default:
        allow:
          - spiffeID: { type: Exact, value: spiffe://default.east.mesh.local/workload/desk }
          - spiffeID: { type: Exact, value: spiffe://default.west.mesh.local/workload/shop }
YAML
since=$(now)
ctl apply -f "$out/data/mesh.yaml" >"$out/log/ctl"
did "ursactl apply -f mesh.yaml: a certificate for each service, and one name for web in both zones" "$since"
calls_are 403
since=$(now)
ctl apply -f "$out/data/permission.yaml" >"$out/log/ctl"
did "ursactl apply -f permission.yaml" "$since"
calls_are 200
check "services call each other by name, as permitted" "in their zone and in the other one" true

# --- 4 ------------------------------------------------------------------------------------------------------------------

callers=()
# constant_calls NAME MACHINE URL [PROGRAM]
constant_calls() {
  on "$2" sh -c "$calls" sh "${4:-curl -sSf -m 20}" "/tmp/stop-$1" "$3" >"$out/log/calls-$1" 2>&1 &
  callers+=($!)
}
stop_calls() {
  local name
  for name in demo-desk demo-shop; do on "$name" touch /tmp/stop-desk-web /tmp/stop-shop-web /tmp/stop-desk-shop /tmp/stop-desk-east; done
  wait "${callers[@]}"
}
total() { sed -n "s/^calls: //p" "$out/log/calls-$1"; }
failures() { grep -c '^failed' "$out/log/calls-$1" || true; }
# answers MACHINE: whether desk or shop is answered by it.
answers() { has "\"$1\"" get demo-desk "$web" || has "\"$1\"" get demo-shop "$web"; }
left() { on demo-east curl -sSk -H "authorization: Bearer $(on demo-east cat /var/lib/ursa/zone-cp/admin-user-token)" "https://localhost:5682/events?subject=Dataplane/web-demo-web-1-$(address demo-web-1 | tr . -)&reason=ProxyDisconnected" | grep -q '"reason"'; }

step "4. A machine reboots, one dies, and a zone is upgraded, under constant calls"
constant_calls desk-web demo-desk "$web"
constant_calls shop-web demo-shop "$web"
constant_calls desk-shop demo-desk "$shop"
constant_calls desk-east demo-desk "$web_east"
since=$(now)
reboot demo-web-2 >>"$out/log/machines"
did "systemctl reboot on demo-web-2: it has started again" "$since"
until_ok "web in zone west answers again" answers demo-web-2
since=$(now)
KEEP=1 "$HERE/down.sh" demo-web-1
tell "" "demo-web-1 loses power"
until_ok "zone east has noticed" left
wait "$next"
on demo-east sh -c 'cat >/root/ursa-1.1.0.tar.gz' <"$BUNDLES/ursa-1.1.0-linux-amd64.tar.gz"
since=$(now)
on demo-east ursactl vm upgrade /root/ursa-1.1.0.tar.gz >"$out/log/upgrade" 2>&1 || { cat "$out/log/upgrade"; exit 1; }
did "ursactl vm upgrade on demo-east: control plane and ingress of zone east run the next version" "$since"
since=$(now)
"$HERE/up.sh" demo-web-1 >>"$out/log/machines"
did "demo-web-1 has power again, and has started" "$since"
until_ok "web in zone east answers again" answers demo-web-1
stop_calls
while read -r name what; do
  check "no call from $what fails" "$(failures "$name") of $(total "$name")" [ "$(failures "$name")" = 0 ]
done <<'TEXT'
desk-web desk to web of both zones
shop-web shop to web of both zones
desk-shop desk to shop in the other zone
TEXT
tell "" "demo-web-1 alone has the web of zone east. While it had no power, calls to $web_east,"
tell "" "which asks for no other, could only fail: $(failures desk-east) of $(total desk-east)"

# --- 5 ------------------------------------------------------------------------------------------------------------------

# behind_nat MACHINE: it reaches zone east only through a NAT at the network's first address, and drops every new connection from outside of its zone.
behind_nat() {
  local name
  for name in "${east[@]}"; do on "$1" ip route add "$(address "$name")" via "$LAN.1"; done
  on "$1" nft "add table ip wall; add chain ip wall input { type filter hook input priority 0; };
    add rule ip wall input iif != lo ip saddr != { $inside } ct state != { established, related } drop"
}
# The check may still fail for the calls of the last step, so its exit code does not count.
findings() { ctl check || true; }
is_closed() { ! on "$1" nc -z -w 2 "$(address demo-west)" 10001; }

step "5. Zone west moves behind a NAT, and is called through zone east"
since=$(now)
inside=$(for name in "${west[@]}"; do address "$name"; done | paste -sd,)
on lan sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.lan.send_redirects=0
on lan nft "add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; };
  add rule ip nat out ip saddr { $inside } ip daddr != { $inside } masquerade"
for name in "${west[@]}"; do behind_nat "$name"; done
did "the machines of zone west drop all inbound connections" "$since"
check "zone east cannot connect to the ingress of zone west" "port 10001" is_closed demo-east
since=$(now)
on demo-west ursactl vm install --relay east --force >"$out/log/relay" 2>&1 || { cat "$out/log/relay"; exit 1; }
did "ursactl vm install --relay east --force, on demo-west" "$since"
calls_are 200
until_ok "ursactl check: Hidden zone west is called through east" has "Hidden zone west is called through east" findings
check "the tunnels come from the address of the NAT" "$LAN.1" has " $LAN.1:" on demo-east ss -Htn state established sport 10001

# --- 6 ------------------------------------------------------------------------------------------------------------------

# other_service ZONE MACHINE NAME PORT PROTOCOL: a further service beside web, in gRPC or TCP.
other_service() {
  on "$2" systemd-run --quiet /usr/local/bin/app --listen "0.0.0.0:$4" --instance "$2" --zone "$1" --protocol "$5"
  on "demo-$1" ursactl vm invite "$3" 2>/dev/null | give "$2"
  on "$2" ursactl vm install --token-file /root/token --port "$4" --protocol "$5" >"$out/log/$3-$2" 2>&1 || { cat "$out/log/$3-$2"; return 1; }
  printf 'type: MeshMultiZoneService\nmesh: default\nname: %s\nspec: { selector: { meshService: { matchLabels: { kuma.io/display-name: %s } } },
    ports: [{ port: %s, appProtocol: %s }] }\n' "$3" "$3" "$4" "$5" | ctl apply -f - >"$out/log/ctl"
}
grpc=grpc://ledger.mzsvc.mesh.local:8081 tcp=tcp://cache.mzsvc.mesh.local:8082
# desk_reaches MACHINE: whether it answers the calls of desk in all three protocols.
desk_reaches() { has "\"$1\"" get demo-desk "$web" && has "$1" on demo-desk app --call "$grpc" && has "$1" on demo-desk app --call "$tcp"; }

step "6. Zone east is drained and undrained, under calls in HTTP, gRPC and TCP"
since=$(now)
for place in east:demo-web-1 west:demo-web-2; do
  other_service "${place%:*}" "${place#*:}" ledger 8081 grpc
  other_service "${place%:*}" "${place#*:}" cache 8082 tcp
done
did "ledger in gRPC and cache in TCP run in both zones" "$since"
until_ok "zone east answers the calls of desk" desk_reaches demo-web-1
callers=()
constant_calls drain-http demo-desk "$web"
constant_calls drain-grpc demo-desk "$grpc" "app --call"
constant_calls drain-tcp demo-desk "$tcp" "app --call"
since=$(now)
ctl zone drain east --bake 5s >"$out/log/drain" 2>&1 || { cat "$out/log/drain"; exit 1; }
did "ursactl zone drain east" "$since"
check "the hidden zone answers the calls of desk" "in all three protocols" desk_reaches demo-web-2
since=$(now)
ctl zone undrain east --bake 5s >"$out/log/undrain" 2>&1 || { cat "$out/log/undrain"; exit 1; }
did "ursactl zone undrain east" "$since"
check "zone east answers them again" "in all three protocols" desk_reaches demo-web-1
on demo-desk touch /tmp/stop-drain-{http,grpc,tcp}
wait "${callers[@]}"
for protocol in http grpc tcp; do
  check "no call in $protocol fails" "$(failures "drain-$protocol") of $(total "drain-$protocol")" [ "$(failures "drain-$protocol")" = 0 ]
done

# --- 7 ------------------------------------------------------------------------------------------------------------------

until_ok "$AT_REST" is_at_rest global "$api/_in-effect"
report demo-vm
reported=1
[ ! "$CHECK" ] || exit 0
in="LAN_NS=$LAN_NS LAN=$LAN $HERE/in.sh"
cat <<TEXT

== It stays up until Ctrl-C. To try, from another terminal, as root:

 a shell on a machine (${machines[*]}), and what its doctor says
   $in demo-east bash
   $in demo-east ursactl vm doctor

 calls: web answers which machine it is on
   $in demo-desk curl -s $web
   $in demo-shop curl -s $web

 take web out of the mesh on one machine; then it answers from the other zone
   $in demo-web-1 ursactl vm remove-workload web

 zones and proxies, at the global control plane
   export URSACTL_ADDRESS=$LAN.1:5682 URSACTL_CA_FILE=$out/global/tls/ca.crt URSACTL_TOKEN_FILE=$out/global/admin-user-token
   $in lan $programs/ursactl zones
   $in lan $programs/ursactl proxies
TEXT
sleep infinity &
wait $!
