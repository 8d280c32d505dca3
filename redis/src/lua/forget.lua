-- `state::forget`.
each_record(1, function(key, value)
  local record = value and read(value)
  if not record then return UNCHANGED end
  if not is_expired(record) and (is_live(record) or record.phase == PUBLISHING or record.phase == DEAD_LETTER_PENDING) then return UNCHANGED end
  reply[2] = 1
  if fence_after(record) == NOW_FENCE then
    call('DEL', key)
  else
    -- The clock would not give a higher fence yet, so the key stays for that, as one that has expired.
    local stays = math.max(record.expires, now + 1000)
    record.phase, record.expires, record.tail = RELEASED, 0, ''
    set(key, encode(record), stays)
  end
  return WRITTEN
end)
return reply
