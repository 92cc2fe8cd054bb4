#!/usr/bin/env bash
# Stops all control planes, and reboots all machines. Allowed calls must work, and a stranger must stay out. Then the control planes return,
# and no call or open connection may notice.
#
#   outage.sh PROGRAMS ENVOY OUT        `SCRIPT=outage.sh make test-vm` calls it
#
# In, out and note: as for test.sh.
# shellcheck disable=SC2016 # Other programs expand these texts.
set -uo pipefail
: "${LAN_NS:=vm-test}" "${LAN:=198.18.99}"
# shellcheck source=deploy/test-bed/vms/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# = 3 ] || usage
as_root "$@"
zone=it-east other=it-web west=it-west off=it-off
more=("$west" "$off")
# shellcheck source=deploy/test-bed/vms/checks.sh
source "$HERE/checks.sh"
: "${api:?}"

ctl() { on lan "$programs/ursactl" --address "$api" --ca-file "$out/global/tls/ca.crt" --token-file "$out/global/admin-user-token" "$@"; }
get() { on "$1" curl -sS -m $((5 * SLACK)) -w '%{http_code}\n' "http://$2.mesh.local:8080/"; }
# Within east, and through each of the two ingresses.
calls_work() { get "$other" stranger.svc | grep 'called by' && get "$other" shop.svc.west | grep 'called by' && get "$west" web.svc.east | grep 'called by'; }
stored() { on "$1" find /var/lib/ursa/proxies /run/ursa -name stored-config -printf '%M %u %p\n'; }

enrol east | give "$zone"
check "east is a zone, with the workload stranger" "exit 0" eval 'serve "$zone" 8080 && install "$zone" --workload stranger --port 8080 --protocol http'
enrol west | give "$west"
check "west is a zone, with the workload shop" "exit 0" eval 'serve "$west" 8080 && install "$west" --workload shop --port 8080'
on "$zone" ursactl vm invite web 2>/dev/null | give "$other"
check "web joins east" "exit 0" eval 'serve "$other" 8080 && install "$other" --port 8080 --protocol http'
on "$zone" ursactl vm invite job 2>/dev/null | give "$off"
check "job joins east, and may store nothing" "exit 0" install "$off" --only-calls --no-stored-config
check "the mesh gets identities" "exit 0" ctl apply --wait -f - <<'YAML'
{type: MeshIdentity, name: identity, spec: {selector: {dataplane: {matchLabels: {}}},
  provider: {type: Bundled, bundled: {insecureAllowSelfSigned: true, autogenerate: {enabled: true}}}}}
YAML
check "three callers are allowed" "exit 0" comes eval 'ctl allow web stranger && ctl allow web shop && ctl allow shop web'
check "their calls work" "exit 0" comes calls_work
check "the stranger is refused" "403" comes eval 'get "$zone" web.svc | grep 403'
check_at_rest global "$api/_in-effect"
check "only the proxies' user can read the stored configuration" "^-rw------- ursa-proxy /var/lib/ursa/proxies/web/stored-config.exit 0" stored "$other"
check "it lacks the token" "^exit 1" on "$other" grep -rlFf /etc/ursa/credentials/workload-web.token /var/lib/ursa/proxies
check "job has stored nothing" "^exit 0" stored "$off"

# --- No control plane ---------------------------------------------------------------------------------------------------

global_stop
for name in "$zone" "$west"; do on "$name" systemctl disable --now --quiet ursa-zone-cp; done
for name in "$zone" "$west" "$off"; do on "$name" systemctl reboot; done
KEEP=1 "$HERE/down.sh" "$other"
WAIT=$((2 * PATIENCE)) check "three machines reboot, and one loses its power" "exit 0" "$HERE/up.sh" "${all[@]}"
for name in "$zone" "$west" "$other"; do
  check "the sidecar of $name is ready" "are ready.*exit 0" comes on "$name" ursactl vm wait
done
check "no control plane runs" "^inactive.inactive" eval 'on "$zone" systemctl is-active ursa-zone-cp; on "$west" systemctl is-active ursa-zone-cp'
check "allowed calls work" "exit 0" comes calls_work
check "the stranger stays out" "403.exit 0" get "$zone" web.svc
check "so does a caller without a sidecar" "exit (52|56)" call "$other" 8080
check "job waits for its zone" "exit (7|22)" on "$off" curl -sf http://127.0.0.1:9910/ready

# --- The control planes return ------------------------------------------------------------------------------------------

# A TCP connection through the ingress of west, whose request ends only when the control planes are back.
on "$other" bash -c 'exec 3<>/dev/tcp/shop.svc.west.mesh.local/8080 || exit; printf "GET / HTTP/1.0\r\n" >&3; echo open
  until [ -e /run/go ]; do sleep 0.1; done; printf "\r\n" >&3; cat <&3' >"$out/open" 2>&1 &
open=$!
: >"$out/calls"
touch "$out/calling"
while [ -e "$out/calling" ] && kill -0 $$; do
  if said=$(calls_work 2>&1); then echo ok; else echo "$(date +%T) $said"; fi
done >>"$out/calls" &
calling=$!
comes grep -q open "$out/open" >/dev/null
comes grep -q . "$out/calls" >/dev/null
global_start
for name in "$zone" "$west"; do on "$name" systemctl enable --now --quiet ursa-zone-cp; done
notice() { ctl check -o json | grep 'started from their stored' | grep 'web-.* in east at' | grep 'shop-' | grep 'stranger-' | grep 'zone-ingress in east' | grep 'zone-ingress in west'; }
check "ursactl check names the five proxies" "s old.*exit 0" comes notice
check "job starts" "exit 0" comes on "$off" ursactl vm wait
check_at_rest global "$api/_in-effect"
rm "$out/calling"
on "$other" touch /run/go
wait "$calling" "$open"
check "no call has failed" "^[0-9]+ rounds.exit 0" awk '$0 != "ok" { print; failed = 1 } END { print NR " rounds"; exit failed }' "$out/calls"
check "the connection has stayed open" "called by" cat "$out/open"
check "a new permission applies" "exit 0" eval 'ctl allow stranger web && comes by_name "$zone" web 8080'

check "a removed workload leaves no stored configuration" "exit 0.exit 1" on "$west" sh -c 'ursactl vm remove-workload shop; echo "exit $?"; test -e /var/lib/ursa/proxies/shop'
check "nor does an uninstallation that keeps the data" "exit 0.exit 1" on "$other" sh -c 'ursactl vm uninstall --yes --keep-data; echo "exit $?"; test -e /var/lib/ursa/proxies'
