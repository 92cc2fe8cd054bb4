# Sourced by test.sh and demo.sh, after lib.sh: a global control plane outside of the machines, and Ursa's installer on them.
# Needs $programs and $envoy, $out for logs, and PATIENCE, in seconds. BUNDLES, a folder, lets several scripts make each bundle once.

source "$HERE/../at-rest.sh"

on() { "$HERE/in.sh" "$@"; }
address() { cat "$TOP/state/$1/address"; }
reboot() { on "$1" systemctl reboot; "$HERE/up.sh" "$1"; }

# comes COMMAND...: tries until it succeeds; after PATIENCE seconds it shows what it last said, and fails.
comes() {
  local until=$((SECONDS + PATIENCE)) output
  until output=$("$@" 2>&1); do
    [ "$SECONDS" -lt "$until" ] || { echo "$output"; return 1; }
    sleep 0.3
  done
  echo "$output"
}

[ "${BUNDLES:-}" ] || { BUNDLES=$out/bundles && rm -rf "$BUNDLES"; }
# bundle VERSION [PROGRAMS]: makes the bundle of a version, with the packages that Debian installs.
bundle() {
  [ -e "$BUNDLES/ursa-$1-linux-amd64.tar.gz" ] || KINDS=deb VERSION=$1 "$HERE/../../vm/build.sh" "${2:-$programs}" "$BUNDLES" "$envoy"
}
# unpack MACHINE VERSION: the bundle lies in /root/ursa-VERSION-linux-amd64 then.
unpack() { on "$1" tar -xzC /root <"$BUNDLES/ursa-$2-linux-amd64.tar.gz"; }

api=https://$LAN.1:5682
global_pid=""
global_start() {
  # `exec`, so that the number is that of the program itself.
  (URSA_TLS__EXTRA_SANS=$LAN.1 exec "$HERE/in.sh" lan "$programs/global-cp" run --data-dir "$out/global") >"$out/global.log" 2>&1 &
  global_pid=$!
}
global_stop() { [ -z "$global_pid" ] || { kill "$global_pid" && wait "$global_pid"; } 2>/dev/null; }
global() { on lan curl -sS --fail-with-body -m 20 --cacert "$out/global/tls/ca.crt" -H "authorization: Bearer $(cat "$out/global/admin-user-token")" -H 'content-type: application/json' "$@"; }
has_mesh() { global "$api/meshes/default" && global "$api/meshes/default" | grep -q '"default"'; }

# give MACHINE <TOKEN: it lies in /root/token then.
give() { on "$1" sh -c 'umask 077; cat >/root/token'; }
