-- Touches a record that was read earlier, so that the following `WAITAOF` covers it. The record must still have the
-- same generation, and an outcome if it had one.
each_record(1, function(key, value, argument)
  local has_ended, generation = unpack_from('>Bc8', argument, 10)
  local record = value and read(value)
  if not record or record.generation ~= generation or (has_ended == 1 and record.phase < COMPLETED) then return UNCHANGED end
  touch(key)
  return WRITTEN
end)
return reply
