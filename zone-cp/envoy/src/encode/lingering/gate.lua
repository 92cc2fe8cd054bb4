function envoy_on_request(h)
  if not get(h) then return end
  for _ in h:bodyChunks() do while get(h).answered do wait(h, 5000) end end
end
