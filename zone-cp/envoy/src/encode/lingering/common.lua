local function get(h) return h:streamInfo():dynamicMetadata():get("ursa.upload") end
local function set(h, name, value) h:streamInfo():dynamicMetadata():set("ursa.upload", name, value) end
local function wait(h, ms)
  local call = {[":method"] = "GET", [":path"] = "/", [":authority"] = "a", ["x-envoy-retry-on"] = "5xx", ["x-envoy-max-retries"] = "999"}
  h:httpCall("system_timer", call, nil, {timeout_ms = ms, trace_sampled = false})
end
