-- `state::claim`. With IS_FULL the server has no memory left, and only keys that it has are claimed.
local function claim(key, value, at)
  -- A repeat, which is read no further.
  if value and string.byte(value, 2) >= COMPLETED and now < unpack_from('>d', value, 19) then return KEPT, nil, true end

  local started, lease, retention, max_delay, max_failures, max_crashes, token, print = unpack_from('>BdddI4I4c16c33', ARGV[at], 10)
  local till, expires = now + lease, now + math.max(retention, lease)
  local record = value and read(value)
  if not record or is_expired(record) then
    if IS_FULL then return FULL end
    local fence = fence_after(record)
    local head = pack(HEAD, VERSION, RUNS, started, 0, 0, 0, 0, till, expires, now, fence, fence, NO_FENCE, NO_TOKEN, print)
    return WRITTEN, set(key, head .. token, expires), true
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

each_record(1, function(at) return group_in(ARGV[at]) end, claim)
return reply
