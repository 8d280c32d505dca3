-- The start of the scripts that accept the keys from KEYS[3] on. It refuses the call if a record is undecodable.
for index = 3, #KEYS do
  local value = as_value(try_call('GET', KEYS[index]))
  if value and not is_readable(value) then return redis.error_reply('UNDECODABLE ' .. (index - 3)) end
end

-- The Lua version of `queue::accept`. Returns the new record if the key is accepted.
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
