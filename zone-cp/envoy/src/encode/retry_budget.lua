local MAX, PER_ANSWER, PER_SECOND = 10, 1 / 6, 1
local GRPC = {["1"] = true, ["4"] = true, ["8"] = true, ["13"] = true, ["14"] = true}
local buckets = {}
function envoy_on_response(handle)
  local headers = handle:headers()
  if headers:get("x-ursa-undelivered") or headers:get("x-ursa-broken") then return end
  local name, now = handle:filterContext():get("cluster"), os.time()
  local bucket = buckets[name] or {tokens = MAX, at = now}
  buckets[name] = bucket
  bucket.tokens, bucket.at = math.min(MAX, bucket.tokens + PER_ANSWER + PER_SECOND * math.max(0, now - bucket.at)), now
  local status = tonumber(headers:get(":status"))
  if status < 500 and status ~= 409 and status ~= 429 and not GRPC[headers:get("grpc-status")] then return end
  if bucket.tokens >= 1 then bucket.tokens = bucket.tokens - 1 else headers:replace("x-envoy-ratelimited", "true") end
end
