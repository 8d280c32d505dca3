-- Accepts keys with their entries. The records' keys start at KEYS[3]. Each has four arguments: one that packs its
-- fingerprint and, for a redrive, the generation that failed, and three for its entry.

-- A server that is out of memory only responds for keys that it already knows.
if IS_FULL then
  for index = 3, #KEYS do
    local value, fingerprint, is_redrive, failed_in = call('GET', KEYS[index]), unpack_from('>c33Bc8', ARGV[4 * (index - 3) + 1])
    if accepted(value and read(value), fingerprint, is_redrive == 1, failed_in) then return redis.error_reply('OOM no room') end
  end
end

for index = 3, #KEYS do
  local key, fingerprint, is_redrive, failed_in = KEYS[index], unpack_from('>c33Bc8', argument())
  local value, name, head, body = call('GET', key), argument(), argument(), argument()
  local record = accepted(value and read(value), fingerprint, is_redrive == 1, failed_in)
  if record then
    -- The hint by which amend.lua finds the entry.
    record.tail = push(name, head, body, true)
    write(key, record)
  else
    touch(key)
  end
  respond(key_result(record and WRITTEN or UNCHANGED, value))
end
return reply
