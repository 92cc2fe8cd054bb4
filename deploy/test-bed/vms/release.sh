#!/usr/bin/env bash
# Checks of Ursa's installer what another release of Debian does otherwise: apt installs the package, systemd runs the confined services and starts them
# again, nftables redirects, and all of it goes without a trace. test.sh has the rest.
#
#   SUITE=trixie release.sh PROGRAMS ENVOY [OUT]        `make test-vm` calls it
#
# In, out and note: as for test.sh.
set -uo pipefail
: "${LAN_NS:=vm-test}" "${LAN:=198.18.99}"
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ $# -ge 2 ] || usage
as_root "$@"
set -- "$1" "$2" "${3:-target/test-vm}"
zone=it-zone other=it-web
source "$HERE/checks.sh"

enrol east | give "$zone"
check "the machine becomes a zone" "This machine is the zone east.*exit 0" install "$zone"
check "which is online" "exit 0" comes online
serve "$zone" 8080
comes call "$zone" 8080 >/dev/null
check "a service gets a sidecar" "web is in the mesh default.*exit 0" on "$zone" ursactl vm add-workload web --port 8080 --protocol http
serve "$other" 9000
on "$zone" ursactl vm invite db 2>/dev/null | give "$other"
check "and one on another machine" "db is in the mesh default.*exit 0" install "$other" --port 9000 --protocol http
check "callers reach it through the sidecar" "called by 243.255.255.254.*exit 0" comes through_sidecar "$other" 9000
on "$other" nft flush ruleset
check "also when somebody has removed all rules" "called by 243.255.255.254.*exit 0" comes through_sidecar "$other" 9000
check "and by its name" "called by.*exit 0" comes by_name "$zone" db 9000
check "a reboot" "is running" reboot "$zone"
check "brings the zone back" "exit 0" comes online
check "and the service, behind its sidecar" "called by 243.255.255.254.*exit 0" comes through_sidecar "$zone" 8080
check "the doctor finds nothing wrong" "ursa-zone-cp.service is ready.*exit 0" comes on "$zone" ursactl vm doctor
removed
