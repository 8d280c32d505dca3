-- The Lua version of `state::forget`, which deletes a key's record.
each_record(1, function(key, value)
  local record = value and read(value)
  if not record then return UNCHANGED end
  if not is_expired(record) and (is_live(record) or record.phase == PUBLISHING or record.phase == DEAD_LETTER_PENDING) then return UNCHANGED end
  reply[2] = 1
  if fence_after(record) == NOW_FENCE then
    call('DEL', key)
  else
    -- The clock would not yield a higher fencing token yet, so the key stays as an expired record that preserves the
    -- last fencing token.
    local stays = math.max(record.expires, now + 1000)
    record.phase, record.expires, record.tail = RELEASED, 0, ''
    set(key, encode(record), stays)
  end
  return WRITTEN
end)
return reply
