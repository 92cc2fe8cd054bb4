# shellcheck shell=bash
# Sourced by the checks and demos with real Envoys: the two assertions with which they end.

# shellcheck disable=SC2034  # the scripts that source this file name the check with it
AT_REST="every proxy runs what was built for it, and the revisions stand still"

# is_at_rest COMMAND...: the command prints a control plane's answer to `GET /_in-effect`. At the global control plane, that answer covers all zones. No proxy
# may lag, and no revision may change for a second. Repeat it until it succeeds, because the last change of a check may still be on its way.
is_at_rest() {
  local before after
  before=$(revisions_in_effect "$@") && sleep 1 && after=$(revisions_in_effect "$@") || return
  [ "$before" = "$after" ] || { echo "the revisions do not stand still: $before, and then $after" >&2; return 1; }
}

# revisions_in_effect COMMAND...: prints all revisions in the answer. It fails if a proxy lags, or if a zone is not known.
revisions_in_effect() {
  local answer
  answer=$("$@") || { echo "$answer" >&2; return 1; }
  grep -qE '"inEffect": ?true' <<<"$answer" || { echo "${answer//$'\n'/}" >&2; return 1; }
  grep -oE '"(revision|zoneRevision)": ?[0-9]+' <<<"$answer" | paste -sd ' '
}
