-- Appends a step if the claim holds the key, by the rules of `check_claim`. The arguments are the claim's generation,
-- fencing token and token, and the entry without its time.
local value = as_value(try_call('GET', RECORD))
local record = value and is_readable(value) and read(value)
local is_held = record and not is_expired(record) and record.phase == RUNNING
  and record.generation .. record.fence .. record.token == ARGV[1]
if is_held then
  local entry = pack('>d', now) .. ARGV[2]
  if INDEX then call('ZADD', INDEX, 0, RECORD) end
  local length = call('APPEND', LOG, entry)
  reply[2] = 1
  -- Compacting whenever the length passes a power of two bounds the log at twice the size of its steps.
  local boundary = 1024
  while boundary <= length - #entry do boundary = boundary * 2 end
  if length >= boundary and length > #entry then compact(function() return false end) end
end
respond(key_result(is_held and WRITTEN or UNCHANGED, value))
return reply
