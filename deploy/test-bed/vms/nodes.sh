#!/usr/bin/env bash
# Checks a zone that three machines share: calls go on when one of them loses its power, and so does everything that its control plane does.
#
#   nodes.sh PROGRAMS ENVOY [OUT]        `make test-vm SCRIPT=nodes.sh` calls it
#
# In, out and note: as for test.sh.
set -uo pipefail
: "${LAN_NS:=vm-test}" "${LAN:=198.18.99}"
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
as_root "$@"
set -- "$1" "$2" "${3:-target/test-vm}"
zone=it-zone other=it-web second=it-second third=it-third
more=("$second" "$third")
source "$HERE/checks.sh"

# active MACHINE: the number of the active node, as this one knows it.
active() { on "$1" curl -sf http://127.0.0.1:5680/cluster | grep -o '"leader":[0-9]*' | head -n 1 | cut -d: -f2; }
is_active() { [ "$(active "$2")" = "$1" ]; }
is_other() { local now; now=$(active "$2") && [ -n "$now" ] && [ "$now" != "$1" ]; }
# takes_over NODE MACHINE: makes that node the active one. It fails while the node has no vote yet.
takes_over() { on "$2" ursactl cluster transfer --to "$1"; is_active "$@"; }
# has_members COUNT MACHINE: that machine responds, and lists so many nodes.
has_members() { [ "$(on "$2" curl -sf http://127.0.0.1:5680/cluster | jq '.members | length')" = "$1" ]; }
# stands_by MACHINE: its doctor finds no fault, and says that it stands by.
stands_by() { local said; said=$(on "$1" ursactl vm doctor 2>&1); local status=$?; echo "$said"; [ "$status" = 0 ] && [[ $said == *"stands by"* ]]; }
connected() { on "$1" curl -sf http://127.0.0.1:5680/metrics | grep -E "^xds_connected_proxies.* [1-9]"; }
# The active node's API opens a moment after its election.
learns() { on "$other" ursactl vm renew 2>&1 | grep "names all nodes"; }

global "$api/changesets" >/dev/null -d '[{"type": "MeshIdentity", "mesh": "default", "name": "identity", "spec": {"selector": {"dataplane": {"matchLabels": {}}},
    "provider": {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}}}},
  {"type": "MeshTrafficPermission", "mesh": "default", "name": "callers",
    "spec": {"rules": [{"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]}}]}}]'
enrol east | give "$zone"
check "a machine becomes a zone" "This machine is the zone east.*exit 0" install "$zone" --production
serve "$other" 9000
on "$zone" ursactl vm invite db 2>/dev/null | give "$other"
check "a service joins while there is one machine" "db is in the mesh default.*exit 0" install "$other" --port 9000 --protocol http
for name in "${more[@]}"; do
  # The third machine's first token is lost: who has not joined can be invited again.
  [ "$name" = "$second" ] || on "$zone" ursactl vm invite-node "$(address "$name")" >/dev/null 2>"$out/invite.log"
  on "$zone" ursactl vm invite-node "$(address "$name")" 2>"$out/invite.log" | give "$name"
  check "$name shares it" "This machine is the zone east.*exit 0" install "$name" --production
done
check "an address is used once" "is a node of this control plane already.*exit 3" on "$zone" ursactl vm invite-node "$(address "$second")"
# The service knows only the first machine, which must pass its requests on.
check "the second machine takes over" "exit 0" comes takes_over 2 "$second"
check "the doctor knows who is active" "stands by for zone east.*exit 0" comes stands_by "$zone"

check "the service learns of the other machines" "$(address "$zone"):5678.*$(address "$second"):5678.*$(address "$third"):5678.*exit 0" comes learns
check "and asks them, too" "exit 0" on "$other" grep -q "$(address "$third"):5678" /etc/ursa/workloads/db/proxy.yaml
# names TOKEN...: the addresses in a token.
names() { "$@" 2>/dev/null | sed 's/^ursa1\.//' | tr -- -_ +/ | base64 -d 2>/dev/null | grep -o '"addresses":\[[^]]*\]'; }
# Asked of a machine that stands by, which passes it on.
check "an invitation made on the second machine knows the third" "$(address "$third")" names on "$second" ursactl vm invite more
serve "$second" 8080
check "so does one beside it" "web is in the mesh default.*exit 0" on "$second" ursactl vm add-workload web --port 8080 --protocol http
check "they call each other by name" "called by.*exit 0" comes by_name "$second" db 9000
check "the zone passes the production checklist" "survives the loss of a node.*exit 0" comes on "$zone" ursactl check --production

leader=$(active "$second")
for name in "$zone" "${more[@]}"; do [ "$(on "$name" curl -sf http://127.0.0.1:5680/cluster | grep -o '"nodeId":[0-9]*')" != "\"nodeId\":$leader" ] || break; done
bundle 1.1.0 >/dev/null
on "$name" sh -c 'cat >/root/1.1.0.tar.gz' <"$BUNDLES/ursa-1.1.0-linux-amd64.tar.gz"
check "the active machine is upgraded" "Version 1.1.0 runs.*exit 0" on "$name" ursactl vm upgrade /root/1.1.0.tar.gz

check "the first machine takes over" "exit 0" comes takes_over 1 "$zone"

# 20 calls a second, until the file is gone.
on "$second" sh -c 'touch /run/calls; while [ -e /run/calls ]; do
  curl -s -m 3 -o /dev/null -w "%{http_code}\n" http://db.svc.mesh.local:9000/; sleep 0.05; done' >"$out/calls" 2>&1 &
calls=$!
check "the second machine follows it" "exit 0" comes is_active 1 "$second"
KEEP=1 "$HERE/down.sh" "$zone"
check "the first machine loses its power: another is active" "exit 0" comes is_other 1 "$second"
now=$second
[ "$(active "$second")" = 2 ] || now=$third
check "the proxies are connected to it" "exit 0" comes connected "$now"
check "it is connected to the global control plane" "kds_zone_active_connections.* 1.*exit 0" comes on "$now" sh -c 'curl -sf http://127.0.0.1:5680/metrics | grep "^kds_zone_active_connections.* 1"'
serve "$third" 8081
check "a new service joins" "late is in the mesh default.*exit 0" on "$third" ursactl vm add-workload late --port 8081 --protocol http
check "and is called by name" "called by.*exit 0" comes by_name "$second" late 8081
on "$second" rm /run/calls
wait "$calls"
check "no call has failed meanwhile" "^ *[0-9]+ 200\$?.*exit 0" sh -c "sort '$out/calls' | uniq -c; ! grep -qv '^200\$' '$out/calls'"
check "the machine returns" "is running" "$HERE/up.sh" "$zone"
check "and stands by" "stands by for zone east.*exit 0" comes on "$zone" ursactl vm doctor
check_at_rest
# The others know that the first machine is back a moment later.
check "one that leaves is not waited for" "Ursa is removed.*exit 0" comes on "$third" ursactl vm uninstall --yes
check "by the others" "exit 0" comes has_members 2 "$zone"
