# Sourced by the scripts that check the installer, after lib.sh: starts machines and a global control plane, counts checks, and removes all of it at the end.
# Needs $zone, the machine that becomes the zone `east`, $other, one for a service, the arguments PROGRAMS ENVOY OUT, and perhaps more=(MACHINE...). With
# own_global=1 there is no global control plane outside of the machines.
programs=$(cd "$1" && pwd) envoy=$2
mkdir -p "$3"
out=$(cd "$3" && pwd)
: "${SLACK:=1}" "${PATIENCE:=$((60 * SLACK))}"
all=("$zone" "$other" "${more[@]}")
passed=0 failed=0
source "$HERE/mesh.sh"

finish() {
  local status=$?
  if [ -z "${KEEP:-}" ]; then
    global_stop
    "$HERE/down.sh" "${all[@]}"
    rm -rf "$out/global"
  fi
  printf '%d passed, %d failed\n' "$passed" "$failed"
  trap - EXIT
  [ "$status" = 0 ] && [ "$failed" = 0 ] && [ "$passed" -gt 0 ]
  exit $? # In a trap, a bare `exit` has the status from before the trap.
}
trap finish EXIT
trap 'failed=$((failed + 1)); exit' INT TERM

# check WHAT PATTERN COMMAND...: the output, which ends with the exit code, must match the pattern.
check() {
  local what=$1 pattern=$2 output began=$EPOCHREALTIME
  shift 2
  output=$("$@" 2>&1; echo "exit $?")
  if grep -qzE -- "$pattern" <<<"$output"; then
    passed=$((passed + 1))
    printf 'ok      %s (%s)\n' "$what" "$(awk "BEGIN { printf \"%.1f s\", $EPOCHREALTIME - $began }")"
  else
    failed=$((failed + 1))
    printf 'FAILED  %s, which should match %s:\n%s\n' "$what" "$pattern" "$output"
  fi
}

# enrol NAME FIELDS: a token for a zone.
enrol() { global "$api/enrolments" -d "{\"name\": \"$1\"${2:+, $2}}" | sed 's/.*"token": *"\([^"]*\)".*/\1/'; }

# What the installer must leave as it was: files with their owners and modes, users, rules of the firewall and routes. Folders that Debian
# itself writes to are left out; in /var/backups it does so at midnight.
machine() {
  on "$1" sh -c 'find / -xdev \( -path /tmp -o -path /var/tmp -o -path /root -o -path /var/log -o -path /var/cache -o -path /var/backups -o -path /var/lib/apt -o -path /var/lib/dpkg -o -path /var/lib/systemd \) -prune \
    -o -printf "%M %u %g %p\n" | grep -vE "/etc/(passwd|group|shadow|gshadow|subuid|subgid)-$|/etc/\.pwd\.lock|\.updated$" | sort; cat /etc/passwd /etc/group; nft list ruleset; ip rule; ip route; ip -6 rule'
}

install() { on "$1" "$unpacked/install.sh" --token-file /root/token "${@:2}"; }
online() { global "$api/zones/east/_overview" 2>/dev/null | tr -d ' \n' | grep -q '"connectTime"' && on "$zone" curl -sf http://127.0.0.1:5680/metrics | grep -q '^kds_zone_active_connections.* 1'; }

# serve MACHINE PORT...: services that answer who has called them.
serve() {
  on "$1" sh -c 'cat >/usr/local/bin/who
    printf "[Service]\nExecStart=/usr/bin/python3 /usr/local/bin/who %%i\n[Install]\nWantedBy=multi-user.target\n" >/etc/systemd/system/who@.service
    systemctl daemon-reload && for port; do systemctl enable --now --quiet "who@$port"; done' sh "${@:2}" <<'PYTHON'
import http.server, sys

class Who(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"called by " + self.client_address[0].encode() + b"\n")

http.server.ThreadingHTTPServer(("", int(sys.argv[1])), Who).serve_forever()
PYTHON
}
call() { on lan curl -sS -m 5 "http://$(address "$1"):$2/"; }
through_sidecar() { call "$1" "$2" | grep -F 'called by 243.255.255.254'; }
by_name() { on "$1" curl -sS -m 5 "http://$2.svc.mesh.local:$3/" | grep 'called by'; }

# beside_apt MACHINE LOCK COMMAND...: runs the command while another program has a lock of dpkg or apt. That one ends once the command says that it waits.
beside_apt() {
  local command
  on "$1" systemd-run -q --unit locker python3 -c "import fcntl, signal; f = open('$2', 'w'); fcntl.lockf(f, fcntl.LOCK_EX); signal.pause()"
  comes on "$1" sh -c "! python3 -c \"import fcntl; fcntl.lockf(open('$2', 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)\" 2>/dev/null" >/dev/null
  # The output of an earlier call must be gone before it is searched.
  : >"$out/locked"
  "${@:3}" >"$out/locked" 2>&1 &
  command=$!
  comes grep -q "Waiting until another program" "$out/locked"
  on "$1" systemctl stop locker
  wait "$command"
  set -- "$?"
  cat "$out/locked"
  return "$1"
}

# check_at_rest [COMMAND...]: the last check of a mesh. The command prints the answer to `GET /_in-effect`; by default, the global control plane is asked.
check_at_rest() {
  [ $# -gt 0 ] || set -- global "$api/_in-effect"
  check "$AT_REST" "exit 0" comes is_at_rest "$@"
}

# removed: uninstalls Ursa, and checks that nothing of it is left.
removed() {
  local name
  check_at_rest
  for name in "$zone" "$other"; do
    check "$name is as it was once Ursa is uninstalled" "Ursa is removed.*exit 0" on "$name" ursactl vm uninstall --yes
    on "$name" sh -c 'systemctl disable --now --quiet $(systemctl list-units --plain --no-legend "who@*" | cut -d" " -f1); rm /usr/local/bin/who /etc/systemd/system/who@.service'
    machine "$name" >"$out/$name.after"
    check "nothing of it is left on $name" "^exit 0" diff "$out/$name.before" "$out/$name.after"
  done
}

rm -rf "$out/global"
bundle 1.0.0 || exit
"$HERE/up.sh" "${all[@]}" || exit
if [ -z "${own_global:-}" ]; then
  global_start
  comes has_mesh >/dev/null || { tail "$out/global.log"; exit 1; }
fi

unpacked=/root/ursa-1.0.0-linux-amd64
for name in "${all[@]}"; do
  machine "$name" >"$out/$name.before"
  unpack "$name" 1.0.0
done
