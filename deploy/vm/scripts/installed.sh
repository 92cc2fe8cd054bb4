#!/bin/sh
# After the package was installed or upgraded. It starts nothing: `ursactl vm install` does.
set -e
systemd-sysusers ursa.conf
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  ! grep -qs '^STORE_CONFIG=false' /etc/ursa/proxies.env || exit 0
  # A sidecar that a release before 0.7 has started has no state folder. Its hot restart keeps its variables and its read-only view of the
  # disk. So mount the folder into that view, and link it where the new sidecar looks for it.
  for workload in /etc/ursa/workloads/*/; do
    name=$(basename "$workload")
    unit=ursa-sidecar@$name.service state=/var/lib/ursa/proxies/$name
    if [ ! -e "$state" ] && systemctl is-active --quiet "$unit" 2>/dev/null; then
      {
        install -d -m 700 -o ursa-proxy -g ursa-proxy "$state" && systemctl bind "$unit" "$state" && ln -sfT "$state" "/run/ursa/$name/state"
      } || echo "warning: until you restart $unit, it needs its control plane after a reboot" >&2
    fi
  done
fi
