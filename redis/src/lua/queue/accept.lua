-- `queue::accept`. For each key: its fingerprint and the generation of a redrive, and its entry.
for at = 3, #KEYS do
  local value = as_value(try_call('GET', KEYS[at]))
  if value and not is_readable(value) then return redis.error_reply('UNDECODABLE ' .. (at - 3)) end
end

local function accepted(old, print, is_redrive, failed_in)
  local new = fresh(fence_after(old), print, now + UNTIL_OUTCOME)
  if not old or is_expired(old) then return new end
  if conflicts(old.print, print) then return nil end
  new.print = either(old.print, print)
  if is_redrive then return old.phase == FAILED and old.generation == failed_in and new or nil end
  if old.expires - old.first >= UNTIL_OUTCOME or is_live(old) then return nil end
  if old.phase == RELEASED then
    new.till = old.till
  elseif old.phase == RUNS then
    charge_interruption(old)
  else
    return nil
  end
  new.failures, new.interruptions, new.crashes = old.failures, old.interruptions, old.crashes
  new.generation, new.first = old.generation, old.first
  return new
end

-- A server without memory only tells what it knows.
if IS_FULL then
  for at = 3, #KEYS do
    local value, print, is_redrive, failed_in = call('GET', KEYS[at]), unpack_from('>c33Bc8', ARGV[4 * (at - 3) + 1])
    if accepted(value and read(value), print, is_redrive == 1, failed_in) then return redis.error_reply('OOM no room') end
  end
end

for at = 3, #KEYS do
  local key, print, is_redrive, failed_in = KEYS[at], unpack_from('>c33Bc8', argument())
  local value, name, head, body = call('GET', key), argument(), argument(), argument()
  local record = accepted(value and read(value), print, is_redrive == 1, failed_in)
  if record then
    write(key, record)
    push(name, head, body, true)
  else
    touch(key)
  end
  answer(found(record and WRITTEN or KEPT, value))
end
return reply
