#!/bin/sh
# After the package was removed, or replaced with another version.
set -e
# The stored configurations have private keys. Delete them unless another version has replaced the units.
grep -qs '^StateDirectory=' /usr/lib/systemd/system/ursa-sidecar@.service || rm -rf /var/lib/ursa/proxies
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
fi
