-- Compares the instances of a cluster by their responses, and gives Envoy a weight for each. `adaptive.rs` describes the design.
-- Times are in milliseconds. A latency is the natural logarithm of milliseconds, so that a few long calls do not decide a mean.
local HEADER = "endpoint-load-metrics"
local exp, log, max, min, floor, sqrt = math.exp, math.log, math.max, math.min, math.floor, math.sqrt

-- A mean forgets with this time constant. One response weighs at most MAX_SHARE, or MAX_PROBE_SHARE at an avoided instance.
local MEMORY, MAX_SHARE, MAX_PROBE_SHARE = 4000, 0.1, 0.85
-- An instance is avoided from twice the typical latency, or 5 % more failures, if the difference is this many standard errors.
local MIN_SLOWNESS, MIN_EXCESS, STANDARD_ERRORS = log(2), 0.05, 4
-- An avoided instance gets its full share back below 1.5 times the typical latency.
local TOLERANCE = log(1.5)
-- The number of responses from which an instance, and a group, can be judged.
local MIN_RESPONSES, MIN_GROUP_RESPONSES = 5, 20
-- An instance that has missed this many turns may have stalled. Its means are then out of date, so nobody is compared with them.
local MAX_MISSED_TURNS = 3
-- A weight is halved at most this often. The remaining calls show when the instance has recovered.
local MAX_HALVINGS = 6
-- The time between two comparisons, and between two reductions of one weight.
local PERIOD = 1000
-- A slow instance is reported only if its calls take this much longer.
local MIN_REPORTED_DELAY = 10
-- Reports go on for this time after the last avoidance. It must exceed `WEIGHT_EXPIRY` in `adaptive.rs`.
local REPORTING = 60000
-- Maximum number of instances that get counters of their own. Envoy never frees a counter of a cluster.
local MAX_NAMED = 200
-- The gRPC statuses that are the fault of an instance. `ursa_traffic::Reason::is_refusal` has the others.
local GRPC_FAILURES = {["2"] = true, ["4"] = true, ["8"] = true, ["12"] = true, ["13"] = true, ["14"] = true, ["15"] = true}

local hosts, groups, named, named_count, swept, reports = {}, {}, {}, 0, 0, {}
for halvings = 0, MAX_HALVINGS do
  reports[halvings] = "TEXT application_utilization=1,rps_fractional=" .. 2 ^ (MAX_HALVINGS - halvings)
end

-- Adds a value to a moving mean. `noise` is the variance of the mean, as a part of the variance of one value.
local function add(mean, value, now, max_share)
  mean.count = mean.count + 1
  local share = max(1 / mean.count, min(max_share, 1 - exp(min(0, mean.at - now) / MEMORY)))
  mean.at, mean.value, mean.noise = now, mean.value + share * (value - mean.value), mean.noise * (1 - share) ^ 2 + share ^ 2
end

-- Returns the number of responses that round robin would have got from a host since its last one.
local function missed_turns(host, group)
  return (group.responses - host.last_response) / group.size
end

-- Returns a copy of the lower median of the hosts' means. So at least half of the hosts that answer are never avoided for one cause.
local function typical(group, field)
  local means = {}
  for _, host in pairs(group.hosts) do
    local is_current = host.halvings > 0 or missed_turns(host, group) < MAX_MISSED_TURNS
    if is_current and host[field].count >= MIN_RESPONSES then means[#means + 1] = host[field] end
  end
  table.sort(means, function(a, b) return a.value < b.value end)
  local median = means[floor((#means + 1) / 2)]
  return median and {value = median.value, noise = median.noise}
end

-- Returns how much slower a host is than the typical one, and which part of the typical successes it lacks.
local function differences(host, group)
  local slowness = group.latency and host.latency.count >= MIN_RESPONSES and host.latency.value - group.latency.value or 0
  local excess = group.failures and (host.failures.value - group.failures.value) / max(0.1, 1 - group.failures.value) or 0
  return slowness, excess
end

-- Whether a host is so much worse than the typical one that chance does not explain it.
local function stands_out(host, group)
  if group.responses < MIN_GROUP_RESPONSES or host.failures.count < MIN_RESPONSES then return false end
  local slowness, excess = differences(host, group)
  if slowness > MIN_SLOWNESS and slowness > STANDARD_ERRORS * sqrt(group.variance * (host.latency.noise + group.latency.noise)) then
    return true
  end
  if excess < MIN_EXCESS then return false end
  local own, usual = host.failures, group.failures
  local pooled = (own.value + usual.value) / 2
  return own.value - usual.value > STANDARD_ERRORS * sqrt(pooled * (1 - pooled) * (own.noise + usual.noise))
end

-- Moves the weight of an avoided host: up at once, and down in steps, each after a bad response.
local function reweigh(host, group, now, was_bad)
  local slowness, excess = differences(host, group)
  -- The weight falls with the third power of the latency beyond the tolerance, and so far that 1 % more calls fail.
  local for_latency, for_failures = 3 * (slowness - TOLERANCE) / log(2), log(max(excess, 0.01) / 0.01) / log(2)
  local wanted = max(for_latency, for_failures)
  host.cause = for_failures >= for_latency and "failing" or "slow"
  if wanted < host.halvings - 0.5 then
    host.halvings = max(0, floor(wanted + 0.5))
  elseif was_bad and wanted >= host.halvings + 1 and math.abs(now - host.reduced) >= PERIOD then
    host.halvings, host.reduced = min(floor(wanted), host.halvings + min(2, host.halvings), max(1, floor(group.allowed))), now
  end
end

-- Limits the halvings while the other hosts slow down under the added calls. Otherwise they could all fail.
local function limit_halvings(group, elapsed, is_avoiding)
  group.allowed = min(MAX_HALVINGS, group.allowed + elapsed / 5000)
  if group.load_count < 10 then return end
  local load = group.load_sum / group.load_count
  group.load_sum, group.load_count, group.usual_load = 0, 0, group.usual_load or load
  local rise = exp(load - group.usual_load)
  group.usual_load = group.usual_load + (load - group.usual_load) * ((is_avoiding and rise > 1) and 0.005 or 0.1)
  if is_avoiding and rise > 2 then group.allowed = min(group.allowed, rise < 3 and 3 or rise < 4 and 2 or rise < 6 and 1 or 0) end
end

-- Counts the calls that round robin would have sent to a host, and that went to others.
local function count_diverted(handle, host, group, fair)
  if host.cause == "slow" and exp(host.latency.value) - exp((group.latency or host.latency).value) < MIN_REPORTED_DELAY then return end
  host.diverted = max(-1, host.diverted + fair - host.calls)
  if host.diverted < 1 then return end
  if not named[host.name] and named_count < MAX_NAMED then named[host.name], named_count = true, named_count + 1 end
  local calls = floor(host.diverted)
  host.diverted = host.diverted - calls
  handle:stats():counter("diverted." .. host.cause .. "." .. (named[host.name] and host.name or "others")):add(calls)
end

-- Whether a host has missed so many turns that it must have left the cluster. Once its weight has expired, it has as many turns as the others.
local function has_left(host, group, now)
  local silence = now - host.failures.at
  return silence > 10000 and missed_turns(host, group) > 10 + (silence < REPORTING and 2 * 2 ^ host.halvings or 0)
end

local function forget(group, key)
  hosts[key], group.hosts[key], group.size = nil, nil, group.size - 1
end

local function compare(handle, group, now)
  local is_avoiding, calls = false, 0
  for key, host in pairs(group.hosts) do
    if has_left(host, group, now) then forget(group, key) end
    calls = calls + host.calls
  end
  group.latency, group.failures = typical(group, "latency"), typical(group, "failures")
  for _, host in pairs(group.hosts) do
    if host.halvings == 0 and host.calls > 0 and stands_out(host, group) then host.halvings, host.reduced, host.fast = 1, now, 0 end
    if host.halvings > 0 then reweigh(host, group, now, false) end
    -- Calls that alternate between short and long can make one host look bad. The first halving ends that, so it is not counted.
    if min(host.halvings, group.allowed) >= 2 or (host.halvings > 0 and group.allowed < 2) then
      count_diverted(handle, host, group, calls / group.size)
    end
    host.calls, is_avoiding = 0, is_avoiding or host.halvings > 0
  end
  limit_halvings(group, math.abs(now - group.compared), is_avoiding)
  group.compared = now
  if is_avoiding then group.reports_until = now + REPORTING end
end

local function new_host(key, now)
  if math.abs(now - swept) > 3600000 then
    for name, group in pairs(groups) do
      if group.compared < swept then
        for old in pairs(group.hosts) do forget(group, old) end
        groups[name] = nil
      end
    end
    swept = now
  end
  local group_name, name = key:match("^(%S*) (.*)")
  local group = groups[group_name] or {
    hosts = {}, size = 0, responses = 0, variance = 1, compared = now, reports_until = 0, allowed = MAX_HALVINGS, load_sum = 0, load_count = 0,
  }
  local host = {
    group = group, halvings = 0, calls = 0, diverted = 0, last_response = group.responses,
    -- The name is an address, or an SNI that begins with the id of an instance in another zone.
    name = name:find(":") and name or name:match("^[^.]*"),
    latency = {count = 0, at = now, value = 0, noise = 0}, failures = {count = 0, at = now, value = 0, noise = 0},
  }
  groups[group_name], hosts[key], group.hosts[key], group.size = group, host, host, group.size + 1
  return host
end

-- Forgets the slow responses of an avoided host after a run of fast ones. After a pause, the others may need its capacity at once.
local function notice_recovery(host, usual, now, is_slow)
  if is_slow then host.fast = 0 return end
  host.fast, host.fast_since = host.fast + 1, host.fast == 0 and now or host.fast_since
  if host.fast >= 3 and now - host.fast_since >= PERIOD then host.latency.value = min(host.latency.value, usual) end
end

-- Records a response. `milliseconds` is nil unless the call has succeeded, because errors are often fast.
local function record(host, now, has_failed, milliseconds)
  local group, max_share = host.group, host.halvings > 0 and MAX_PROBE_SHARE or MAX_SHARE
  group.responses = group.responses + 1
  host.calls, host.last_response = host.calls + 1, group.responses
  add(host.failures, has_failed and 1 or 0, now, max_share)
  local latency = milliseconds and log(milliseconds + 1)
  if latency then
    -- Successive responses of one host give the variance, which a change of its mean then hardly moves.
    local share = max(0.005, 1 / (group.responses + 1))
    group.variance = group.variance + share * ((latency - (host.last_latency or latency)) ^ 2 / 2 - group.variance)
    host.last_latency = latency
    add(host.latency, latency, now, max_share)
    -- A queue of some milliseconds is no overload.
    if host.halvings == 0 then group.load_sum, group.load_count = group.load_sum + log(milliseconds + 25), group.load_count + 1 end
  end
  if host.halvings > 0 then
    local is_slow = latency and group.latency and latency - group.latency.value > TOLERANCE
    if latency and group.latency then notice_recovery(host, group.latency.value, now, is_slow) end
    reweigh(host, group, now, has_failed or is_slow)
  end
end

function envoy_on_response(handle)
  local headers = handle:headers()
  local microseconds, status, key = (headers:get(HEADER) or ""):match("^(%d+) (%d+) (.*)")
  if not key then return headers:remove(HEADER) end
  local grpc, is_in_trailers = nil, false
  if status == "200" and (headers:get("content-type") or ""):sub(1, 16) == "application/grpc" then
    grpc = headers:get("grpc-status")
    is_in_trailers = not grpc
  end
  -- A sidecar whose application has stopped turns calls away, and retries take them elsewhere. That is part of every deploy.
  if (grpc or status == "503") and headers:get("x-ursa-undelivered") then return headers:remove(HEADER) end
  local now, milliseconds = handle:timestamp(), microseconds / 1000
  local host = hosts[key] or new_host(key, now)
  local group = host.group
  if grpc then
    record(host, now, GRPC_FAILURES[grpc], grpc == "0" and milliseconds or nil)
  elseif not is_in_trailers then
    status = tonumber(status)
    record(host, now, status >= 500 or status == 429, status < 400 and milliseconds or nil)
  end
  if math.abs(now - group.compared) >= PERIOD then compare(handle, group, now) end
  if now < group.reports_until then
    headers:replace(HEADER, reports[min(host.halvings, floor(group.allowed))])
  else
    headers:remove(HEADER)
  end
  if is_in_trailers then
    -- The response flows on while the script waits.
    local trailers = handle:trailers()
    grpc = trailers and trailers:get("grpc-status")
    record(host, handle:timestamp(), GRPC_FAILURES[grpc], (grpc or "0") == "0" and milliseconds or nil)
  end
end
