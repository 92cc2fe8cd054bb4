#!/usr/bin/env bash
# Checks Ursa's installer on virtual machines: one becomes a zone below a global control plane, another has a service in it.
#
#   test.sh PROGRAMS ENVOY [OUT]        `make test-vm` calls it
#
# In:    PROGRAMS, the folder with the programs of Ursa, global-cp among them; what build.sh made. SUITE, as for up.sh.
# Out:   a line for each check; last line `N passed, N failed`. Exit 0 if nothing failed. Logs are in OUT.
# Note:  machines, their network and the global control plane are its own, and removed at the end. KEEP=1 leaves them.
#        Each wait lasts at most 60 seconds; SLACK=n multiplies that.
set -uo pipefail
# A network of its own: other machines and clusters may run at the same time.
: "${LAN_NS:=vm-test}" "${LAN:=198.18.99}"
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
as_root "$@"
set -- "$1" "$2" "${3:-target/test-vm}"
zone=it-zone other=it-web
source "$HERE/checks.sh"

# --- What is refused changes nothing ------------------------------------------------------------------------------------

echo "no token" | give "$zone"
check "what is no token is refused" "not a valid enrolment token.*exit 2" install "$zone"
enrol east '"validFor": "1s"' | give "$zone"
sleep 1.1                                    # as long as the token holds
check "so is one that has ended" "the token expired.*exit 3" install "$zone"
enrol east '"addresses": ["https://'"$LAN"'.1:5699"]' | give "$zone"
check "and one whose control plane is not reached" "cannot be reached.*exit 3" install "$zone"
enrol east | give "$zone"
on "$zone" systemd-run -q --unit squatter python3 -m http.server 10001
comes on "$zone" curl -sf http://127.0.0.1:10001/ >/dev/null
check "a taken port is named" "port 10001 is taken by python3.*exit 3" install "$zone"
on "$zone" systemctl stop squatter
on "$zone" mount -t tmpfs -o size=64m none /var/lib
check "so is a full disk" "/var/lib has [0-9]* MiB left.*exit 3" install "$zone"
on "$zone" umount /var/lib
check "a dry run shows the configuration" "zone: .east.*exit 0" install "$zone" --dry-run
machine "$zone" >"$out/$zone.refused"
check "after all that the machine is as it was" "^exit 0" diff "$out/$zone.before" "$out/$zone.refused"

# --- A zone -------------------------------------------------------------------------------------------------------------

on "$zone" sh -c 'mkdir /etc/ursa && echo "zones: east" >/etc/ursa/zone-cp.yaml'
check "a zone that does not start is rolled back" "keeps exiting.*unknown.*stays enrolled.*exit 1" install "$zone"
on "$zone" rm /etc/ursa/zone-cp.yaml
check "once that is repaired, the machine becomes a zone without its token" "This machine is the zone east.*exit 0" on "$zone" ursactl vm install
check "which is online at the global control plane" "exit 0" comes online
check "the same command again changes nothing" "nothing was changed.*exit 0" install "$zone"
check "the token lets no other machine in" "the token was used.*exit 3" bash -c "'$HERE/in.sh' '$zone' cat /root/token | '$HERE/in.sh' '$other' '$unpacked/install.sh' --token-file -"

# --- Services -----------------------------------------------------------------------------------------------------------

serve "$zone" 8080 8081
comes call "$zone" 8080 >/dev/null
check "the port of the SSH server is never redirected" "SSH listens on port 22.*exit 3" on "$zone" ursactl vm add-workload shell --port 22
check "ursactl is logged in on the zone's machine" "east.*exit 0" on "$zone" ursactl context current
on "$zone" sh -c 'mount -t tmpfs -o size=8m none /mnt && cp -a /etc/ursa/. /mnt && mount --bind /mnt /etc/ursa'
check "a full disk is named before anything is changed" "disk has [0-9]* MiB left.*exit 3" on "$zone" ursactl vm add-workload web --port 8080
on "$zone" sh -c 'umount /etc/ursa /mnt'
check "a service gets a sidecar" "web is in the mesh default.*exit 0" on "$zone" ursactl vm add-workload web --port 8080 --protocol http
check "callers reach it through the sidecar" "called by 243.255.255.254.*exit 0" comes through_sidecar "$zone" 8080
check "the same command again changes nothing" "nothing was changed.*exit 0" on "$zone" ursactl vm add-workload web --port 8080 --protocol http

# Debian's nftables.service removes all rules in each of these.
reloaded() {
  local step
  for step in "enable --now" restart reload stop start; do
    on "$zone" sh -c "systemctl $step nftables" && comes through_sidecar "$zone" 8080 || { echo "after systemctl $step nftables"; return 1; }
  done
}
check "whatever becomes of the firewall, they go on doing so" "called by 243.255.255.254.*exit 0" reloaded

check "other settings are not taken by mistake" "other settings: --force.*exit 3" on "$zone" ursactl vm add-workload web --port 8082
on "$zone" nft -f - <<'NFT'
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop;
    ct state established,related accept
    iifname "lo" accept
    tcp dport { 5678, 8080, 8081, 10001, 10002, 15006 } accept
  }
}
NFT
check "a firewall that drops redirected connections is named" "dport 16006 ct status dnat accept.*exit 3" on "$zone" ursactl vm add-workload api --port 8081
check "and a closed port of the control plane" "does not let others reach port 5682" on "$zone" ursactl vm doctor
on "$zone" nft insert rule inet filter input tcp dport 16006 ct status dnat accept
check "a second service gets a sidecar of its own" "api is in the mesh default.*exit 0" on "$zone" ursactl vm add-workload api --port 8081
check "and is reached through it" "called by 243.255.255.254.*exit 0" comes through_sidecar "$zone" 8081
on "$zone" nft delete table inet filter

serve "$other" 9000
on "$zone" ursactl vm invite db --machines 2 2>/dev/null | give "$other"
check "a service on another machine joins by an invitation, once apt is free" "Waiting until another.*db is in the mesh default.*exit 0" \
  beside_apt "$other" /var/cache/apt/archives/lock install "$other" --port 9000 --protocol http
check "and is reached through its sidecar" "called by 243.255.255.254.*exit 0" comes through_sidecar "$other" 9000
check "both call each other by name" "called by.*called by.*exit 0" bash -c "$(declare -f on by_name comes); HERE='$HERE' PATIENCE=$PATIENCE; comes by_name '$zone' db 9000 && comes by_name '$other' web 8080"
check "the doctor finds nothing wrong" "ursa-zone-cp.service is ready.*exit 0" on "$zone" ursactl vm doctor
check "on the other machine neither" "ursa-sidecar@db.service is ready.*exit 0" on "$other" ursactl vm doctor
# No other instance can take its calls, so the sidecar serves them through a short drain. Calls fail only between its end and the next start.
# Each line of $out/restart has the status of a call and the time of its end; there are about 20 a second.
restarted() {
  local calls drained
  : >"$out/restart"
  on "$other" sh -c 'touch /run/calls; while [ -e /run/calls ]; do echo "$(curl -s -m 3 -o /dev/null -w "%{http_code}" http://web.svc.mesh.local:8080/) $(date +%s.%N)"; sleep 0.05; done' >"$out/restart" &
  calls=$!
  comes grep -q '^200' "$out/restart"
  on "$zone" systemctl restart ursa-sidecar@web
  comes by_name "$other" web 8080
  on "$other" rm /run/calls
  wait "$calls"
  on "$zone" journalctl --sync
  on "$zone" journalctl -u ursa-sidecar@web -o short-unix | grep drain | tee "$out/drain"
  drained=$(awk '/drain time is over|drained: nobody/ { at = $1 } END { print at }' "$out/drain")
  # The journal stamps a line when it reads it, so half a second is allowed for.
  awk -v drained="${drained:?}" -v most=$((29 * SLACK)) '$1 != 200 { failed++; early += $2 < drained - 0.5 }
    END { printf "failed: %d of %d; during the drain: %d\n", failed, NR, early; exit early > 0 || failed > most }' "$out/restart"
}
check "the only sidecar of a service drains briefly, and few calls fail" "shortening the drain.*exit 0" restarted
check "tokens are renewed" "zone.token has a new token.*zone-ingress.token has.*workload-web.token has.*exit 0" on "$zone" ursactl vm renew --all
check "also that of a service elsewhere" "workload-db.token has a new token.*exit 0" on "$other" ursactl vm renew --all
check "which is not done before it is time" "^exit 0" on "$zone" ursactl vm renew

# --- What happens to machines -------------------------------------------------------------------------------------------

# A service that needs a name of the mesh to start, as nginx does.
on "$zone" sh -c 'cat >/etc/systemd/system/early.service && systemctl enable --now --quiet early' <<'UNIT'
[Unit]
Wants=ursa-ready.service ursa-drained.service
After=ursa-ready.service
Before=ursa-drained.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=getent hosts db.svc.mesh.local
ExecStop=-/bin/sh -c 'systemctl is-active ursa-sidecar@web >/root/sidecar-at-stop'
[Install]
WantedBy=multi-user.target
UNIT
WAIT=$((2 * PATIENCE)) check "a reboot" "is running" reboot "$zone"
check "stops a service after its sidecar" "^(inactive|failed)" on "$zone" cat /root/sidecar-at-stop
check "and starts it once names are resolved" "^active" on "$zone" systemctl is-active early
on "$zone" sh -c 'systemctl disable --now --quiet early; rm /etc/systemd/system/early.service'
check "it brings the service back, behind its sidecar" "called by 243.255.255.254.*exit 0" comes through_sidecar "$zone" 8080
check "and the zone" "exit 0" comes online
on "$zone" systemctl kill -s KILL ursa-zone-cp ursa-zone-ingress ursa-sidecar@web
check "killed, all of it starts again" "exit 0" comes on "$zone" ursactl vm doctor
check "the doctor says that it was killed" "warning  ursa-zone-cp.service is ready, but has been restarted" on "$zone" ursactl vm doctor

# --- Versions -----------------------------------------------------------------------------------------------------------

bundle 1.1.0 >/dev/null
mkdir -p "$out/broken" && cp "$programs"/{ursactl,global-cp,zone-ingress,dataplane} "$out/broken/" && cp /bin/false "$out/broken/zone-cp"
bundle 1.2.0 "$out/broken" >/dev/null
rm -r "$out/broken"
version() { on "$zone" dpkg-query -W -f '${Version}' ursa; }
for version in 1.1.0 1.2.0; do on "$zone" sh -c "cat >/root/$version.tar.gz" <"$BUNDLES/ursa-$version-linux-amd64.tar.gz"; done
# Killed when the package has been replaced, and the control plane does not run.
on "$zone" sh -c 'ursactl vm upgrade /root/1.1.0.tar.gz >/dev/null 2>&1 & until dpkg-query -W ursa | grep -q 1.1.0; do sleep 0.1; done; kill -KILL $!'
check "an upgrade that was interrupted is seen" "an upgrade was interrupted.*ursactl vm rollback.*exit 1" on "$zone" ursactl vm doctor
check "and undone" "is undone: version 1.0.0 runs.*exit 0" on "$zone" ursactl vm rollback
check "an upgrade waits for the lock of dpkg" "Waiting until another.*Restarted ursa-sidecar@web.service hot.*Version 1.1.0 runs.*exit 0" beside_apt "$zone" /var/lib/dpkg/lock-frontend on "$zone" ursactl vm upgrade /root/1.1.0.tar.gz
check "leaves the service in the mesh" "called by 243.255.255.254.*exit 0" comes through_sidecar "$zone" 8080
check "a version that does not work is rolled back" "1.1.0 runs again.*exit 1" on "$zone" ursactl vm upgrade /root/1.2.0.tar.gz
check "and the one before is online" "^1.1.0exit 0" bash -c "$(declare -f on version); HERE='$HERE' zone='$zone'; version"
check "so is the zone" "exit 0" comes online
check "a rollback goes to the version before the one that works" "Version 1.0.0 runs again.*exit 0" on "$zone" ursactl vm rollback
check "of which there is one" "no version to go back to.*exit 3" on "$zone" ursactl vm rollback

# --- The end ------------------------------------------------------------------------------------------------------------

check "a service leaves the mesh" "reached directly.*exit 0" on "$zone" ursactl vm remove-workload web
check "and is reached directly" "called by $LAN.1.*exit 0" call "$zone" 8080
check "the other one stays, and names are still resolved" "called by.*exit 0" comes by_name "$zone" db 9000
on "$zone" systemctl disable --now --quiet nftables
removed
