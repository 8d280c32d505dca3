local function was_applied(record, verb, tail)
  local phase = record.phase
  if record.ended_by ~= verb then return false end
  if phase == COMPLETED then return verb == COMPLETE and record.tail == tail end
  if phase == FAILED then return verb == DEAD_LETTERED end
  if phase == RELEASED then return verb == RETRY or verb == RELEASE end
  if phase == OWED then return verb == RELEASE end
  return phase == PUBLISHES and (verb == RETRY or verb == FOR_GOOD) and record.ended_fence == record.fence
end

-- `state::settle`.
local function settle(key, value, argument)
  local verb, is_first, retention, lease, delay, max_failures, generation, fence, token, rest =
    unpack_from('>BBdddI4c8c8c16', argument, 10)
  if is_first == 1 then generation = fence end
  local record, tail = value and read(value), sub(argument, rest)
  if not record or is_expired(record) or record.generation ~= generation then return KEPT end
  if record.ended_token == token and record.ended_fence == fence and was_applied(record, verb, tail) then
    touch(key)
    return KEPT, nil, true
  end
  if record.token ~= token or record.fence ~= fence then return KEPT end

  local runs, phase, till = record.phase == RUNS, record.phase, now + lease
  if verb == RENEW then
    tail = record.tail
  elseif verb == RELEASE then
    phase, till, tail = runs and RELEASED or OWED, runs and now + delay or 0, record.tail
  elseif runs == (verb == DEAD_LETTERED) then
    return KEPT
  elseif verb == COMPLETE then
    phase, till = COMPLETED, now
  elseif verb == DEAD_LETTERED then
    phase, till, tail = FAILED, now, record.tail
  elseif verb == START then
    record.flags = STARTED + (record.flags >= ALONE and ALONE or 0)
  elseif verb == FOR_GOOD then
    phase = PUBLISHES
  else
    record.failures = one_more(record.failures)
    if record.failures >= max_failures then phase, tail = PUBLISHES, ATTEMPTS else phase, till = RELEASED, now + delay end
  end
  if phase ~= RUNS then record.flags = 0 end
  if verb <= RELEASE then record.ended_by, record.ended_token, record.ended_fence = verb, token, fence end
  record.phase, record.till, record.tail = phase, till, tail
  record.expires = now + (phase <= PUBLISHES and math.max(retention, lease) or retention)
  return WRITTEN, write(key, record), true
end
