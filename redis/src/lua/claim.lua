-- A new record up to its fingerprint, and when it expires. The new keys of a run differ only behind that as a rule.
local last_rules, last_fence, new_head, new_expires

local function start(key, argument, fence)
  local rules = sub(argument, 10, 26)
  if rules ~= last_rules or fence ~= last_fence then
    local started, lease, retention = unpack_from('>Bdd', rules)
    last_rules, last_fence, new_expires = rules, fence, now + math.max(retention, lease)
    new_head = pack('>BBBBHHHdddc8c8c8c16', VERSION, RUNS, started, 0, 0, 0, 0, now + lease, new_expires, now, fence, fence,
      NO_FENCE, NO_TOKEN)
  end
  return set(key, new_head .. sub(argument, 43), new_expires)
end

-- `state::claim`. With IS_FULL the server has no memory left, and only keys that it has are claimed.
local function claim(key, value, argument)
  -- A repeat, which is read no further.
  if value and byte(value, 2) >= COMPLETED and now < unpack_from('>d', value, 19) then return KEPT, nil, true end

  local record = value and read(value)
  if not record or is_expired(record) then
    if IS_FULL then return FULL end
    return WRITTEN, start(key, argument, fence_after(record)), true
  end
  local started, lease, retention, max_delay, max_failures, max_crashes, print, token = unpack_from('>BdddI4I4c33c16', argument, 10)
  local till, expires = now + lease, now + math.max(retention, lease)
  if conflicts(record.print, print) then return KEPT, nil, true end

  if record.token ~= token then
    if is_live(record) then return KEPT end
    if record.phase == RELEASED and now < math.min(record.till, now + max_delay) then return KEPT end
    if record.phase == RUNS then charge_interruption(record) end
    if record.phase == RUNS or record.phase == RELEASED then
      record.tail = record.crashes >= max_crashes and CRASH_LOOP or record.failures >= max_failures and ATTEMPTS or ''
    end
    record.phase = record.tail == '' and RUNS or PUBLISHES
    record.flags = record.phase == PUBLISHES and 0 or record.interruptions >= 2 and ALONE or started
    record.token, record.fence = token, fence_after(record)
  end
  record.print, record.till, record.expires = either(record.print, print), till, expires
  return WRITTEN, write(key, record), record.phase == RUNS
end

each_record(1, claim)
return reply
