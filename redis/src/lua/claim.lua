-- The Lua version of `state::claim`. If IS_FULL is set, the server is out of memory, and only existing keys are
-- claimed.
local function claim(key, value, argument)
  -- A duplicate needs no further decoding. The record's expiry is at byte 12 or 19, depending on the format.
  local form, phase = byte(value or '', 1, 2)
  if value and phase >= COMPLETED and now < unpack_from('>d', value, form == SHORT and 12 or 19) then return UNCHANGED, nil, true end

  local flags, lease, retention, max_delay, max_failures, max_crashes, token, rest = unpack_from('>BdddI4I4c16', argument, 10)
  local record, started, fingerprint = value and read(value), flags % HAS_FINGERPRINT, flags >= HAS_FINGERPRINT and sub(argument, rest) or NO_FINGERPRINT
  local deadline, expires = now + lease, now + math.max(retention, lease)
  if not record or is_expired(record) then
    if IS_FULL then return FULL end
    record = new_record(fence_after(record), fingerprint, expires)
    record.phase, record.flags, record.token = RUNNING, started, token
  end
  if conflicts(record.fingerprint, fingerprint) then return UNCHANGED, nil, true end

  if record.token ~= token then
    if is_live(record) then return UNCHANGED end
    if record.phase == RELEASED and now < math.min(record.deadline, now + max_delay) then return UNCHANGED end
    if record.phase == RUNNING then count_interruption(record) end
    if record.phase == RUNNING or record.phase == RELEASED then
      record.tail = record.crashes >= max_crashes and CRASH_LOOP or record.failures >= max_failures and ATTEMPTS or ''
    end
    record.phase = record.tail == '' and RUNNING or PUBLISHING
    record.flags = record.phase == PUBLISHING and 0 or record.interruptions >= 2 and ISOLATED or started
    record.token, record.fence = token, fence_after(record)
  end
  record.fingerprint, record.deadline, record.expires = stored_or_requested(record.fingerprint, fingerprint), deadline, expires
  return WRITTEN, write(key, record), record.phase == RUNNING
end
