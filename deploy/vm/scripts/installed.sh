#!/bin/sh
# After the package was installed or upgraded. It starts nothing: `ursactl vm install` does.
set -e
systemd-sysusers ursa.conf
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
fi
