-- `state::claim`. With IS_FULL the server has no memory left, and only keys that it has are claimed.
local function claim(key, value, argument)
  -- A repeat, which is read no further.
  local form, phase = byte(value or '', 1, 2)
  if value and phase >= COMPLETED and now < unpack_from('>d', value, form == SHORT and 12 or 19) then return KEPT, nil, true end

  local flags, lease, retention, max_delay, max_failures, max_crashes, token, rest = unpack_from('>BdddI4I4c16', argument, 10)
  local record, started, print = value and read(value), flags % HAS_PRINT, flags >= HAS_PRINT and sub(argument, rest) or NO_PRINT
  local till, expires = now + lease, now + math.max(retention, lease)
  if not record or is_expired(record) then
    if IS_FULL then return FULL end
    record = fresh(fence_after(record), print, expires)
    record.phase, record.flags, record.token = RUNS, started, token
  end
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
