-- Helpers that decode, encode and update records. The scripts change a record by the rules of `einmal::claim::state`,
-- and return the previous record. The client then runs the same rules on that record to compute the response.
local NO_FENCE, NO_TOKEN = string.rep('\0', 8), string.rep('\0', 16)
local NO_FINGERPRINT = string.rep('\0', FINGERPRINT_LEN)
-- Failure reasons in their postcard encoding.
local ATTEMPTS, CRASH_LOOP = '\0', '\1'

local function is_readable(value)
  local form, phase, flags = byte(value, 1, 3)
  if form == LONG then return #value >= LONG_LEN and phase <= FAILED end
  return form == SHORT and #value >= SHORT_LEN and (phase == RUNNING or phase == COMPLETED)
    and (flags < HAS_FINGERPRINT or #value >= SHORT_LEN + FINGERPRINT_LEN)
end

local function read_short(value)
  local _, phase, flags, deadline, expires, fence, token = unpack_from(SHORT_HEAD .. 'c8c16', value)
  local high, low = unpack_from('>I4I4', fence)
  local record = {
    phase = phase, flags = flags % HAS_FINGERPRINT, ended_by = 0, failures = 0, interruptions = 0, crashes = 0, deadline = deadline,
    expires = expires, first = high * HALF + low, fence = fence, generation = fence, ended_fence = NO_FENCE,
    ended_token = NO_TOKEN, fingerprint = NO_FINGERPRINT, token = token, tail = sub(value, SHORT_LEN + 1),
  }
  if flags >= HAS_FINGERPRINT then record.tail, record.fingerprint = sub(record.tail, 1, -FINGERPRINT_LEN - 1), sub(value, -FINGERPRINT_LEN) end
  if phase == COMPLETED then record.ended_by, record.ended_fence, record.ended_token, record.token = COMPLETE, fence, token, '' end
  return record
end

local function read(value)
  if byte(value) == SHORT then return read_short(value) end
  local _, phase, flags, ended_by, failures, interruptions, crashes, deadline, expires, first, fence, generation, ended_fence,
    ended_token, fingerprint = unpack_from(LONG_HEAD, value)
  local is_held = phase <= PUBLISHING
  return {
    phase = phase, flags = flags, ended_by = ended_by, failures = failures, interruptions = interruptions, crashes = crashes,
    deadline = deadline, expires = expires, first = first, fence = fence, generation = generation, ended_fence = ended_fence,
    ended_token = ended_token, fingerprint = fingerprint,
    token = is_held and sub(value, LONG_LEN + 1, LONG_LEN + 16) or '',
    tail = sub(value, LONG_LEN + (is_held and 17 or 1)),
  }
end

local function is_live(record)
  return record.phase <= PUBLISHING and now < record.deadline
end

local function is_expired(record)
  return record.expires <= now and not is_live(record)
end

local function set(key, value, expires)
  reply[2] = 1
  local millis = millis_of(expires)
  if millis then call('SET', key, value, 'PXAT', millis) else call('SET', key, value) end
  return value
end

-- Encodes a record, in the short format if possible.
local function encode(r)
  -- The short format loses nothing here, because a record with counters or an ended claim has a newer fencing token.
  if (r.phase == RUNNING or r.phase == COMPLETED) and r.fence == r.generation and r.fence == fence_at(r.first) then
    local fingerprint = r.fingerprint ~= NO_FINGERPRINT and r.fingerprint
    return pack(SHORT_HEAD, SHORT, r.phase, r.flags + (fingerprint and HAS_FINGERPRINT or 0), r.deadline, r.expires) .. r.fence
      .. (r.phase == RUNNING and r.token or r.ended_token) .. r.tail .. (fingerprint or '')
  end
  return pack(LONG_HEAD, LONG, r.phase, r.flags, r.ended_by, r.failures, r.interruptions, r.crashes, r.deadline, r.expires, r.first,
    r.fence, r.generation, r.ended_fence, r.ended_token, r.fingerprint) .. (r.phase <= PUBLISHING and r.token or '') .. r.tail
end

local function write(key, record)
  return set(key, encode(record), record.expires)
end

-- Makes an empty write, because `WAITAOF` only waits for writes on its own connection.
local function touch(key)
  reply[2] = 1
  call('APPEND', key, '')
end

-- Returns the next fencing token: the current time, or the record's token plus one if that is higher.
local function fence_after(record)
  if not record then return NOW_FENCE end
  local high, low = unpack_from('>I4I4', record.fence)
  -- The sum loses precision only when it is far beyond the current time.
  if high * HALF + low < now then return NOW_FENCE end
  if low < HALF - 1 then return pack('>I4I4', high, low + 1) end
  return high < HALF - 1 and pack('>I4I4', high + 1, 0) or record.fence
end

-- Returns the record for a new generation.
local function new_record(fence, fingerprint, expires)
  return {
    phase = RELEASED, flags = 0, ended_by = 0, failures = 0, interruptions = 0, crashes = 0, deadline = now, expires = expires,
    first = now, fence = fence, generation = fence, ended_fence = NO_FENCE, ended_token = NO_TOKEN, fingerprint = fingerprint, token = '',
    tail = '',
  }
end

-- The Lua version of `Fingerprint::conflicts_with`. A fingerprint's first byte is its version, and 0 means no
-- fingerprint.
local function conflicts(stored, requested)
  local one, other = byte(stored), byte(requested)
  if one == other then return one ~= 0 and stored ~= requested end
  local function rounded(version)
    return version == 32 and 128 or version < 128 and version % 64 >= 32 and version - 32 or version
  end
  return rounded(one) == rounded(other) and string.sub(stored, 2, 17) ~= string.sub(requested, 2, 17)
end

local function stored_or_requested(stored, requested)
  return byte(stored) ~= 0 and stored or requested
end

local function increment(count)
  return math.min(count + 1, 65535)
end

local function count_interruption(record)
  if record.flags % 2 == STARTED then
    record.interruptions = increment(record.interruptions)
    if record.flags >= ISOLATED then record.crashes = increment(record.crashes) end
  end
end

-- Returns the reply value for a key: its previous record, wrapped in a table if it was replaced, or else the status.
local function key_result(status, value)
  if not value or status > WRITTEN then return status end
  return status == UNCHANGED and value or { value }
end

-- Processes one key. `decide(key, value, argument, index)` returns a status, the new value if it wrote one, and
-- whether the key's group continues.
local function one_record(decide, key, value, argument, index)
  local status, new, group_continues = UNCHANGED, nil, false
  if is_behind(argument) then
    status = BEHIND
  elseif not value or is_readable(value) then
    status, new, group_continues = decide(key, value, argument, index)
  end
  if not group_continues and byte(argument) == 1 then
    stopped = stopped or {}
    stopped[sub(argument, 1, 9)] = true
  end
  reply[replied + index] = key_result(status, value)
  return new
end

-- Processes each key from `KEYS[first]` on.
local function each_record(first, decide)
  local values, written = call('MGET', unpack(KEYS, first)), {}
  for index = 1, #values do
    local key = KEYS[first + index - 1]
    written[key] = one_record(decide, key, written[key] or values[index], ARGV[index], index) or written[key]
  end
end
