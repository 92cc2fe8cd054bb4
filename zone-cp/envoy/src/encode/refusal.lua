local second, left = 0, 0
function envoy_on_response(h)
  if h:headers():get("x-ursa-undelivered") ~= "true" then return end
  -- A caller that has named this instance stays, so that it calls the instance again when it is back.
  if h:streamInfo():requestedServerName():find("^%w%w%w%.sni%.") then return end
  -- Each drain costs a TLS handshake, so a worker makes at most 20 in a second.
  if os.time() ~= second then second, left = os.time(), 20 end
  if left > 0 then left = left - 1 h:streamInfo():drainConnectionUponCompletion() end
end
