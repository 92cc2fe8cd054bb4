function envoy_on_request(h)
  if not h:streamInfo():protocol():find("^HTTP/1") or h:headers():get("upgrade") then return end
  h:streamInfo():dynamicMetadata():set("ursa.upload", "open", tonumber(h:headers():get("content-length") or 0))
  for _ in h:bodyChunks() do end
  h:streamInfo():dynamicMetadata():set("ursa.upload", "open", false)
end
function envoy_on_response(h)
  local function open() return (h:streamInfo():dynamicMetadata():get("ursa.upload") or {}).open end
  if not open() or (open() >= 1e6 and h:headers():get(":status"):find("^2")) then return end
  local ms = (h:headers():get("content-length") or "0") == "0" and 250 or 1000
  for _ in h:bodyChunks() do end
  if not open() then return end
  local call = {[":method"] = "GET", [":path"] = "/", [":authority"] = "a", ["x-envoy-retry-on"] = "5xx", ["x-envoy-max-retries"] = "999"}
  h:httpCall("system_timer", call, nil, {timeout_ms = ms, trace_sampled = false})
end
