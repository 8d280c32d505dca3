-- The Lua version of `ExpireRequest::decide`. The deadline of a completed record is the time of its outcome.
each_record(1, function(key, value, argument)
  local record = value and read(value)
  if not record or record.phase ~= COMPLETED or record.deadline > unpack_from('>d', argument, 10) then return UNCHANGED end
  return remove(key, record)
end)
return reply
