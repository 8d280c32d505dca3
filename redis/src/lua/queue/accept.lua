-- The Lua version of `queue::accept`. The records' keys start at KEYS[3]. Each has four arguments: one that packs its
-- fingerprint and, for a redrive, the generation that failed, and three for its entry.
for index = 3, #KEYS do
  local value = as_value(try_call('GET', KEYS[index]))
  if value and not is_readable(value) then return redis.error_reply('UNDECODABLE ' .. (index - 3)) end
end

local function accepted(old, fingerprint, is_redrive, failed_in)
  local new = new_record(fence_after(old), fingerprint, now + UNTIL_OUTCOME)
  if not old or is_expired(old) then return new end
  if conflicts(old.fingerprint, fingerprint) then return nil end
  new.fingerprint = stored_or_requested(old.fingerprint, fingerprint)
  if is_redrive then return old.phase == FAILED and old.generation == failed_in and new or nil end
  if old.expires - old.first >= UNTIL_OUTCOME or is_live(old) then return nil end
  if old.phase == RELEASED then
    new.deadline = old.deadline
  elseif old.phase == RUNNING then
    count_interruption(old)
  else
    return nil
  end
  new.failures, new.interruptions, new.crashes = old.failures, old.interruptions, old.crashes
  new.generation, new.first = old.generation, old.first
  return new
end

-- A server that is out of memory only responds for keys that it already knows.
if IS_FULL then
  for index = 3, #KEYS do
    local value, fingerprint, is_redrive, failed_in = call('GET', KEYS[index]), unpack_from('>c33Bc8', ARGV[4 * (index - 3) + 1])
    if accepted(value and read(value), fingerprint, is_redrive == 1, failed_in) then return redis.error_reply('OOM no room') end
  end
end

for index = 3, #KEYS do
  local key, fingerprint, is_redrive, failed_in = KEYS[index], unpack_from('>c33Bc8', argument())
  local value, name, head, body = call('GET', key), argument(), argument(), argument()
  local record = accepted(value and read(value), fingerprint, is_redrive == 1, failed_in)
  if record then
    -- The hint by which amend.lua finds the entry.
    record.tail = push(name, head, body, true)
    write(key, record)
  else
    touch(key)
  end
  respond(key_result(record and WRITTEN or UNCHANGED, value))
end
return reply
