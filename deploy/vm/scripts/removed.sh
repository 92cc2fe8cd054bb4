#!/bin/sh
# After the package was removed, or replaced with another version.
set -e
# The stored configurations have private keys. A release before 0.7 would neither update nor delete them.
grep -qs '^StateDirectory=' /usr/lib/systemd/system/ursa-sidecar@.service || rm -rf /var/lib/ursa/proxies
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
fi
