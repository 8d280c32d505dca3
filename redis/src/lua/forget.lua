-- The Lua version of `state::forget`, which deletes a key's record.
each_record(1, function(key, value)
  local record = value and read(value)
  if not record then return UNCHANGED end
  if not is_expired(record) and (is_live(record) or record.phase == PUBLISHING or record.phase == DEAD_LETTER_PENDING) then return UNCHANGED end
  return remove(key, record)
end)
return reply
