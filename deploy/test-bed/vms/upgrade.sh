#!/usr/bin/env bash
# Installs the last release on machines, upgrades it by the manual's commands, goes back, and upgrades again. Then rolls out new sidecars under HTTP, gRPC and
# PostgreSQL calls: none may fail, and a PostgreSQL session must stay open.
#
#   upgrade.sh PROGRAMS ENVOY OUT        `make test-upgrade` calls it
#
# In:    OLD_SOURCE and OLD_PROGRAMS, the folders with the source and the programs of the release. Needs what `.ci/prerequisites apps` installs.
# Out and note: as for test.sh.
# shellcheck disable=SC2016 # Other programs expand these texts.
set -uo pipefail
: "${LAN_NS:=vm-upgrade}" "${LAN:=198.18.94}" "${OLD_SOURCE:?}" "${OLD_PROGRAMS:?}"
# shellcheck source=deploy/test-bed/vms/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# = 3 ] || usage
as_root "$@"
mkdir -p "$3"
new=$(realpath "$1") old=$OLD_PROGRAMS BUNDLES=$(realpath "$3")/bundles work=$(realpath "$3")/work
rm -rf "$BUNDLES" "$work"
mkdir "$work"
KINDS=deb VERSION=1.0.0 "$OLD_SOURCE/deploy/vm/build.sh" "$old" "$BUNDLES" "$2" >/dev/null || exit
PATH=$PATH:/usr/local/go/bin CGO_ENABLED=0 go -C "$HERE/../apps" build -buildvcs=false -o "$work/grpc" . || exit
PATH=$PATH:$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -1)
set -- "$old" "$2" "$3"
zone=up-zone other=up-db client=up-client orders=up-orders
more=("$client" "$orders") services=("$other" "$client" "$orders")
# shellcheck source=deploy/test-bed/vms/checks.sh
source "$HERE/checks.sh"
: "${api:?}"

ctl() { on lan "$new/ursactl" --address "$api" --ca-file "$out/global/tls/ca.crt" --token-file "$out/global/admin-user-token" "$@"; }
# global_from PROGRAMS: restarts the global control plane with these programs.
global_from() {
  global_stop
  programs=$1 global_start
  comes has_mesh >/dev/null && comes online
}
# Not in `check`, whose subshell would lose the process.
restart_global() { global_from "$1" >"$out/restart" 2>&1 || { cat "$out/restart"; exit 1; }; }
send() { on "$1" sh -c "cat >/root/$2.tar.gz" <"$BUNDLES/ursa-$2-linux-amd64.tar.gz"; }
version() { on "$1" dpkg-query -W -f '${Version} ' ursa; }
versions() { version "$other" && version "$client" && version "$orders"; }
# beside MACHINE COMMAND...: runs a program of this host in the machine's network.
beside() { nsenter --net="/run/netns/vm-$1" "${@:2}"; }
sql() { beside "$client" psql -XAt -v ON_ERROR_STOP=1 -h "$database" -U postgres "$@"; }
call_shop() { by_name "$other" shop 8080; }
call_orders() { on "$client" /root/grpc call orders.svc.mesh.local:9001; }
call_db() { sql -c 'select 1'; }
calls_work() { call_shop && call_orders && call_db; }
start_calls() {
  : >"$out/calls"
  touch "$out/calling"
  while [ -e "$out/calling" ]; do
    if said=$(calls_work 2>&1); then echo ok; else echo "$(date +%T) $said"; fi
  done >>"$out/calls" &
  calling=$!
  # A rollout compares with the calls before it.
  comes awk 'END { exit NR < 50 }' "$out/calls"
}
# judge_calls WHAT
judge_calls() {
  rm "$out/calling"
  wait "$calling"
  check "$1" "^[0-9]+ calls.exit 0" awk '$0 != "ok" { print; failed = 1 } END { print NR " calls"; exit failed }' "$out/calls"
}
# start_lookups: the client resolves a name every millisecond, because the calls seldom meet a gap of milliseconds.
start_lookups() {
  on "$client" touch /root/resolving
  on "$client" python3 - >"$out/lookups" 2>&1 <<'PYTHON' &
import os, socket, time

count = 0
while os.path.exists("/root/resolving"):
    try:
        socket.gethostbyname("db.svc.mesh.local")
    except OSError as error:
        print(time.strftime("%T"), error)
    count += 1
    time.sleep(0.001)
print(count, "lookups")
PYTHON
  resolving=$!
}
# judge_lookups WHAT
judge_lookups() {
  on "$client" rm /root/resolving
  wait "$resolving"
  check "$1" "^[0-9]{3,} lookups.exit 0" cat "$out/lookups"
}
session_is_open() {
  local lines
  lines=$(wc -l <"$out/session")
  comes awk -v lines="$lines" 'END { exit NR < lines + 2 }' "$out/session" && ! grep -v '^[0-9]*|$' "$out/session"
}
roll_out() { ctl upgrade proxies --rollout "east 10%; east" --bake 15s --min-calls 20 --ignore slow "$@"; }
stage() {
  local name
  for name in "${services[@]}"; do send "$name" "$1" && on "$name" ursactl vm stage "/root/$1.tar.gz" || return; done
}
# release PROGRAMS: prints their version, such as 1.2.
release() { "$1/zone-cp" --version | cut -d ' ' -f 2 | cut -d . -f 1,2; }
has_stored() { on "$1" sh -c 'ls /var/lib/ursa/proxies/*/stored-config'; }
says() { ctl rollout status upgrade-proxies | grep -E "$1"; }

# --- The last release ---------------------------------------------------------------------------------------------------

enrol east | give "$zone"
check "the last release makes a zone" "This machine is the zone east.*exit 0" install "$zone"
ctl apply -f - >/dev/null <<'YAML'
{type: MeshIdentity, name: identity, spec: {selector: {dataplane: {matchLabels: {}}},
  provider: {type: Bundled, bundled: {insecureAllowSelfSigned: true, autogenerate: {enabled: true}}}}}
---
{type: MeshTrafficPermission, name: callers, spec: {rules: [{default: {allow: [{spiffeID: {type: Prefix, value: "spiffe://default."}}]}}]}}
YAML
for name in "${services[@]}"; do on "$name" sh -c 'cat >/root/grpc && chmod +x /root/grpc' <"$work/grpc"; done
serve "$other" 9000
serve "$client" 8080
on "$orders" systemd-run -q --unit grpc /root/grpc serve :9001
data=$(mktemp -d)
chown 65534 "$data"
nobody=(setpriv --reuid 65534 --regid 65534 --clear-groups env -C /)
"${nobody[@]}" initdb --no-sync -U postgres -A trust --locale C "$data" >/dev/null && echo 'host all all all trust' >>"$data/pg_hba.conf"
nsenter --net="/run/netns/vm-$other" "${nobody[@]}" postgres -D "$data" -h '*' -k '' >"$out/postgres.log" 2>&1 &
server=$!
stop_database() {
  local status=$?
  rm -f "$out/calling"
  kill -INT "$server" && wait "$server"
  rm -rf "$data"
  return "$status"
}
trap 'stop_database; finish' EXIT
on "$zone" ursactl vm invite db 2>/dev/null | give "$other"
check "with a database" "db is in the mesh default.*exit 0" install "$other" --port 5432
on "$zone" ursactl vm invite shop 2>/dev/null | give "$client"
check "an HTTP service" "shop is in the mesh default.*exit 0" install "$client" --port 8080 --protocol http
on "$zone" ursactl vm invite orders 2>/dev/null | give "$orders"
check "and a gRPC service, each with one instance" "orders is in the mesh default.*exit 0" install "$orders" --port 9001 --protocol grpc
database=$(comes on "$client" getent ahostsv4 db.svc.mesh.local | awk '{ print $1; exit }')
check "calls work" "exit 0" comes calls_work

# --- Control planes, and back -------------------------------------------------------------------------------------------

bundle 1.1.0 "$new" >/dev/null
for name in "${all[@]}"; do send "$name" 1.1.0; done
start_calls
check "the new ursactl says what to do" "From $(release "$old") to $(release "$new").*Upgrade these zones.*east.*exit 0" ctl upgrade check
restart_global "$new"
check "the zone is upgraded" "Version 1.1.0 runs.*exit 0" on "$zone" ursactl vm upgrade /root/1.1.0.tar.gz
check "the old sidecars are listed" "ursactl vm stage.*exit 0" comes eval 'ctl upgrade proxies | grep "no staged bundle"'
check "the zone goes back" "Version 1.0.0 runs again.*exit 0" on "$zone" ursactl vm rollback
restart_global "$old"
restart_global "$new"
check "and is upgraded again" "Version 1.1.0 runs.*exit 0" on "$zone" ursactl vm upgrade /root/1.1.0.tar.gz
judge_calls "no call has failed while the control planes changed"

# --- Sidecars of the last release ---------------------------------------------------------------------------------------

yes 'select pg_backend_pid(), pg_sleep(0.2);' | sql >"$out/session" 2>&1 &
start_calls
start_lookups
for name in "${services[@]}"; do
  check "$name is upgraded" "its connections stay open.*Version 1.1.0 runs.*exit 0" on "$name" ursactl vm upgrade /root/1.1.0.tar.gz
  check "stores its configuration on the disk" "exit 0" comes has_stored "$name"
  check "and goes back" "its connections stay open.*Version 1.0.0 runs again.*exit 0" on "$name" ursactl vm rollback
done
judge_lookups "no DNS query has failed in the upgrades and rollbacks"
check "the last release stages the new one" "Version 1.1.0 is staged.*exit 0" stage 1.1.0
check "a rollout upgrades its sidecars" "passed its last wave.*1.1.0 1.1.0 1.1.0 exit 0" eval 'roll_out --follow && versions'
check "they store their configuration again" "exit 0" comes has_stored "$other"
check "the PostgreSQL session is open" "exit 0" session_is_open
check "each zone gets its own key" "exit 0" ctl token rotate-key dataplane --mesh default --per-zone
judge_calls "no call has failed while the old sidecars were replaced"

# --- Waves that stop and go on ------------------------------------------------------------------------------------------

bundle 1.2.0 "$new" >/dev/null
# The packaging looks for the version of the C library in each program.
printf '#!/bin/sh\n# GLIBC_2.17\ncase $1 in --version) echo "%s" ;; --hot-restart-version) echo %s ;; *) echo broken >&2; exit 1 ;; esac\n' \
  "$("$envoy" --version | grep version)" "$("$envoy" --hot-restart-version 2>&1)" >"$work/envoy"
envoy=$work/envoy bundle 1.3.0 "$new" >/dev/null
start_calls
check "nothing happens without a staged bundle" "up to date.*vm stage.*exit [1-9]" roll_out
check "a machine with a control plane takes no bundle" "runs a control plane.*exit 3" on "$zone" ursactl vm stage /root/1.1.0.tar.gz
check "a broken version is staged" "Version 1.3.0 is staged.*exit 0" stage 1.3.0
check "it stops in the first wave" "stopped in wave 1 of 3.*broken.*previous version.*exit 1" roll_out --follow
check "a good version is staged" "exit 0" stage 1.2.0
check "and listed" "ready for 1.2.0.*ready for 1.2.0.*exit 0" ctl upgrade proxies
check "its first wave begins" "wave 1 of 3.*exit 0" ctl upgrade proxies --rollout "east 10%; east"
check "and upgrades one machine" "1.2.0 1.1.0 1.1.0 exit 0" eval 'comes says "next step in" && versions'
check "an abort makes it go back" "previous version.*1.1.0 1.1.0 1.1.0 exit 0" eval 'ctl rollout abort && comes says "previous version" && versions'
check "the rollout begins again" "exit 0" roll_out
restart_global "$new"
check "and survives a restart of the global control plane" "passed its last wave.*1.2.0 1.2.0 1.2.0 exit 0" eval 'ctl rollout status --follow && versions'
check "the PostgreSQL session is still open" "exit 0" session_is_open
judge_calls "no call has failed during the rollouts"
check "the doctor finds nothing wrong" "ursa-sidecar@db.service is ready.*exit 0" on "$other" ursactl vm doctor
on "$other" systemctl restart ursa-sidecar@db
check "systemd lets the new sidecar drain" "drained|drain time is over" on "$other" sh -c 'journalctl --sync; journalctl -u ursa-sidecar@db --since -20s'
check "and starts it again" "exit 0" comes calls_work
on "$other" sh -c 'kill -KILL "$(systemctl show --value -p MainPID ursa-sidecar@db)"'
check "also after it was killed" "exit 0" comes calls_work
removed
