#!/usr/bin/env bash
# Follows docs/start/install-global.md and docs/start/install-vm-zone.md word for word, from nothing to a call between two zones. Then two more machines join the global control plane, and the
# first one loses its power.
#
#   walk.sh PROGRAMS ENVOY [OUT]        `make test-vm` calls it
#
# In, out and note: as for test.sh.
set -uo pipefail
: "${LAN_NS:=vm-test}" "${LAN:=198.18.99}"
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
as_root "$@"
set -- "$1" "$2" "${3:-target/test-vm}"
zone=it-east other=it-two global=it-global west=it-west
more=("$global" "$west" it-three)
own_global=1
source "$HERE/checks.sh"

# blocks FILE: the commands that say on which machine they run, as `it-NAME`, a line end, the commands and a zero byte.
blocks() {
  awk '/^```sh$/ { first = 1; next }
    /^```$/ { if (on != "") printf "it-%s\n%s%c", on, text, 0; on = text = ""; next }
    first && /^# On [a-z]+$/ { on = $3 }
    { first = 0; if (on != "") text = text $0 "\n" }' "$HERE/../../../$1"
}
# Tokens are copied from one machine to the next, as the pages say.
copy_tokens() { for name in "$zone" "$west"; do on "$global" sh -c 'cd && tar -c *.token' 2>/dev/null | on "$name" tar -xC /root 2>/dev/null; done; }

for name in "${all[@]}"; do
  on "$name" rm -rf /root/ursa-1.0.0-linux-amd64
  on "$name" sh -c 'cat >/root/ursa-1.0.0-linux-amd64.tar.gz' <"$BUNDLES/ursa-1.0.0-linux-amd64.tar.gz"
done
serve "$zone" 8080
for page in docs/start/install-global.md docs/start/install-vm-zone.md; do
  while IFS= read -r -d '' block; do
    name=${block%%$'\n'*} commands=${block#*$'\n'} wanted="exit 0" tries=()
    # Certificates and policies are on their way when the last page has been read.
    [[ $commands != *$'\n'curl* ]] || { wanted="called by.*exit 0" && tries=(comes); }
    check "$page on $name: $(sed -n 2p <<<"$commands" | cut -c1-70)" "$wanted" "${tries[@]}" on "$name" timeout 300 bash -ec "$commands" </dev/null
    copy_tokens
  done < <(blocks "$page")
done
check_at_rest on "$global" sh -c 'curl -sS -m 20 -k -H "authorization: Bearer $(cat /var/lib/ursa/global-cp/admin-user-token)" https://127.0.0.1:5682/_in-effect'

# --- docs/operate/production-checklist.md -------------------------------------------------------------------------------

check "the global control plane has a backup" "ursa-.*age.*exit 0" on "$global" ls /var/backups/ursa
check "a copy of a data folder has neither its key nor the administrator's token" "^exit 0" on "$zone" sh -ec 'cd /var/lib/ursa/zone-cp
  test -s keys.json; test ! -e encryption.key; test -L admin-user-token; test -s admin-user-token'
on "$west" sh -ec 'install -o ursa-cp -m 600 /etc/ursa/credentials/encryption.key /var/lib/ursa/zone-cp/; rm /etc/ursa/credentials/encryption.key
  sed -i /^encryption:/d /etc/ursa/zone-cp.yaml'
check "the daily run moves a key that is in the data folder" "key has moved.*exit 0" on "$west" sh -ec 'ursactl vm renew
  test ! -e /var/lib/ursa/zone-cp/encryption.key; systemctl restart ursa-zone-cp'
check "and the zone starts with it" "the zone west is connected.*exit 0" comes on "$west" ursactl vm doctor
check "anonymous reads are refused" "^401" on "$zone" curl -sk -o /dev/null -w '%{http_code}' https://127.0.0.1:5682/meshes
check "the timer makes a backup when one is due, and the key opens it" "Mesh.*exit 0" on "$zone" sh -ec 'systemctl is-active ursa-backup.timer
  rm /var/backups/ursa/*; systemctl start ursa-backup; /usr/lib/ursa/bin/zone-cp backup inspect /var/backups/ursa/* --identity /root/ursa-backup-key'
page=docs/operate/backup.md
restore=$(sed -n '/^sudo systemctl stop ursa-zone-cp/,/^sudo systemctl start/p' "$HERE/../../../$page")
check "the manual's commands restore the zone from it" "the zone east is connected.*exit 0" eval 'on "$zone" bash -ec "cd; cp /var/backups/ursa/* ursa-2026-11-21.age
  cp ursa-backup-key backup-key; $restore; ursactl vm install" && comes on "$zone" ursactl vm doctor'
check "the checklist still asks for more nodes" "west.*exit 1" on "$global" ursactl check --production

# --- The global control plane -------------------------------------------------------------------------------------------

ca=$(on "$global" cat /var/lib/ursa/global-cp/tls/ca.crt)
reached() { on lan curl -sS -m 5 -o /dev/null --cacert <(echo "$ca") --resolve "$1:5682:$(address "$global")" "https://$1:5682/"; }
check "its certificate holds for the machine's address" "^exit 0" reached "$(address "$global")"
check "and its name" "^exit 0" reached "$global"
check "a machine is not a zone and the global" "is the zone east already.*exit 3" on "$zone" ursactl vm install --global
for name in "$other" it-three; do
  unpack "$name" 1.0.0
  on "$global" ursactl vm invite-node "$(address "$name")" 2>"$out/invite.log" | give "$name"
  check "$name joins it by a token" "is node [23] of the global control plane.*exit 0" install "$name" --production
done
check "all three have a vote" "exit 0" comes sh -c "'$HERE/in.sh' $other ursactl cluster status | grep -E '^3 +healthy +follower'"
check "a zone learns of them" "$(address it-three):5685.*exit 0" on "$zone" ursactl vm renew
KEEP=1 "$HERE/down.sh" "$global"
check "the first machine loses its power: the zone is connected to another" "the zone east is connected.*exit 0" comes on "$zone" ursactl vm doctor
check "which can be changed" "exit 0" comes on "$other" sh -c 'printf "type: Mesh\nname: later\n" | ursactl apply -f -'
check "a node that they need now cannot leave" "would lose the quorum.*exit 3" on "$other" ursactl vm uninstall --yes
"$HERE/up.sh" "$global"
check "the first machine returns" "exit 0" comes sh -c "'$HERE/in.sh' $other ursactl cluster status | grep -E '^1 +healthy +follower'"
check "a node leaves, and nothing of it is left" "Ursa is removed.*exit 0" on "$other" ursactl vm uninstall --yes
on "$other" rm -f /root/token
machine "$other" >"$out/$other.after"
check "on its machine" "^exit 0" diff "$out/$other.before" "$out/$other.after"
