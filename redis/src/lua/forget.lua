-- The Lua version of `state::forget`, which deletes a key's record.
each_record(1, function(key, value)
  local record = value and read(value)
  if not record then return UNCHANGED end
  if not is_expired(record) and (is_live(record) or record.phase == PUBLISHING or record.phase == DEAD_LETTER_PENDING) then return UNCHANGED end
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
end)
return reply
