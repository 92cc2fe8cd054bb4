#!/bin/sh
# Before the package is removed, not before it is upgraded: dpkg says `remove`, rpm the number of versions that stay.
set -e
case "$1" in
  remove | 0) ;;
  *) exit 0 ;;
esac
if [ -d /run/systemd/system ]; then
  # First callers must reach the services without their sidecars.
  /usr/lib/ursa/bin/dataplane transparent-proxy uninstall >/dev/null 2>&1 || true
  systemctl disable --now --quiet ursa-renew.timer ursa-backup.timer ursa-upgrade.socket 2>/dev/null || true
  systemctl disable --now --quiet ursa-zone-ingress.service ursa-zone-cp.service ursa-global-cp.service 2>/dev/null || true
  for workload in /etc/ursa/workloads/*/; do
    [ ! -d "$workload" ] || systemctl disable --now --quiet "ursa-sidecar@$(basename "$workload").service" 2>/dev/null || true
  done
  systemctl stop ursa-drained.service 2>/dev/null || true
fi
