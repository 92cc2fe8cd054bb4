function envoy_on_request(h)
  if not h:streamInfo():protocol():find("^HTTP/1") or h:headers():get("upgrade") then return end
  set(h, "chunks", 0)
  for chunk in h:bodyChunks() do
    local upload = get(h)
    if upload.discards then chunk:setBytes("") set(h, "chunks", upload.chunks + 1) end
  end
  set(h, "ended", true)
end
function envoy_on_response(h)
  if not get(h) or get(h).ended then return end
  for _ in h:bodyChunks() do end
  set(h, "answered", true) set(h, "discards", true)
  local POLL, QUIET, LONGEST, quiet, chunks = 25, 250, 2000, 0, 0
  for _ = 1, LONGEST / POLL do
    local upload = get(h)
    quiet, chunks = upload.chunks == chunks and quiet + POLL or 0, upload.chunks
    if upload.ended or quiet > QUIET then return end
    wait(h, POLL)
  end
  set(h, "discards", false)
  wait(h, QUIET)
end
