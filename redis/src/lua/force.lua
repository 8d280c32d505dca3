-- The Lua version of `state::force`, which makes a key ready to run again.
each_record(1, function(key, value, argument)
  local record = value and read(value)
  if not record or is_expired(record) or is_live(record) then return UNCHANGED end
  return WRITTEN, write(key, new_record(fence_after(record), record.fingerprint, now + unpack_from('>d', argument, 10)))
end)
return reply
