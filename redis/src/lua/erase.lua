-- Writes the result or reason that `state::erase_outcome` has computed, if the record still has the same outcome.
each_record(1, function(key, value, argument)
  local generation, rest = unpack_from('>c8', argument, 10)
  local record = value and read(value)
  if not record or record.generation ~= generation or record.phase < COMPLETED then return UNCHANGED end
  record.tail = sub(argument, rest)
  return WRITTEN, write(key, record)
end)
return reply
