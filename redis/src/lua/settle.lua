-- Applies a transition, such as a renewal, a completion or a failure, to a claimed key.

-- Returns whether the record already shows this transition, which means that the call is a retry.
local function was_applied(record, transition, tail)
  local phase = record.phase
  if record.ended_by ~= transition then return false end
  if phase == COMPLETED then return transition == COMPLETE and record.tail == tail end
  if phase == FAILED then return transition == DEAD_LETTERED end
  if phase == RELEASED then return transition == RETRY or transition == RELEASE end
  if phase == DEAD_LETTER_PENDING then return transition == RELEASE end
  return phase == PUBLISHING and (transition == RETRY or transition == FAIL_PERMANENTLY) and record.ended_fence == record.fence
end

-- The Lua version of `state::settle`.
local function settle(key, value, argument)
  local transition, is_first, retention, lease, delay, max_failures, generation, fence, token, rest =
    unpack_from('>BBdddI4c8c8c16', argument, 10)
  if is_first == 1 then generation = fence end
  local record, tail = value and read(value), sub(argument, rest)
  if not record or is_expired(record) or record.generation ~= generation then return UNCHANGED end
  if record.ended_token == token and record.ended_fence == fence and was_applied(record, transition, tail) then
    touch(key)
    return UNCHANGED, nil, true
  end
  if record.token ~= token or record.fence ~= fence then return UNCHANGED end

  local runs, phase, deadline = record.phase == RUNNING, record.phase, now + lease
  if transition == RENEW then
    tail = record.tail
  elseif transition == RELEASE then
    phase, deadline, tail = runs and RELEASED or DEAD_LETTER_PENDING, runs and now + delay or 0, record.tail
  elseif runs == (transition == DEAD_LETTERED) then
    return UNCHANGED
  elseif transition == COMPLETE then
    phase, deadline = COMPLETED, now
  elseif transition == DEAD_LETTERED then
    phase, deadline, tail = FAILED, now, record.tail
  elseif transition == START then
    record.flags = STARTED + (record.flags >= ISOLATED and ISOLATED or 0)
  elseif transition == FAIL_PERMANENTLY then
    phase = PUBLISHING
  else
    record.failures = increment(record.failures)
    if record.failures >= max_failures then phase, tail = PUBLISHING, ATTEMPTS else phase, deadline = RELEASED, now + delay end
  end
  if phase ~= RUNNING then record.flags = 0 end
  if transition <= RELEASE then record.ended_by, record.ended_token, record.ended_fence = transition, token, fence end
  record.phase, record.deadline, record.tail = phase, deadline, tail
  record.expires = now + (phase <= PUBLISHING and math.max(retention, lease) or retention)
  return WRITTEN, write(key, record), true
end
