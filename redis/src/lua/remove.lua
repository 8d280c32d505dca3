-- Removes a record in such a way that the key's fencing tokens keep increasing.
local function remove(key, record)
  reply[2] = 1
  if fence_after(record) == NOW_FENCE then
    call('DEL', key)
  else
    -- A new record takes its fencing token from the clock, and the clock has not passed this record's token yet.
    -- Deleting the key could reuse a token, so it is stored as an expired record instead.
    local stays = math.max(record.expires, now + 1000)
    record.phase, record.expires, record.tail = RELEASED, 0, ''
    set(key, encode(record), stays)
  end
  return WRITTEN
end
