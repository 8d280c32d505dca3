-- A record, as record.rs describes it. The verbs decide how it changes, by the rules of core's `claim::state`. They answer
-- with the record before that, and the client has core say what that means.
local HEAD, HEAD_LEN, VERSION = '>BBBBHHHdddc8c8c8c16c33', 107, 1
local RUNS, PUBLISHES, RELEASED, OWED, COMPLETED, FAILED = 0, 1, 2, 3, 4, 5
local STARTED, ALONE = 1, 2
local KEPT, WRITTEN, BEHIND, FULL, COMPLETED_AS_ASKED = 0, 1, 2, 3, 4
local NO_FENCE, NO_TOKEN = '\0\0\0\0\0\0\0\0', '\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0'
-- Reasons, as postcard writes them.
local ATTEMPTS, CRASH_LOOP = '\0', '\1'
local UNTIL_OUTCOME = 200 * 365 * 24 * 3600 * 1000000
local HALF = 4294967296
local byte, sub = string.byte, string.sub

local function is_readable(value)
  local version, phase = byte(value, 1, 2)
  return version == VERSION and #value >= HEAD_LEN and phase <= FAILED
end

local function read(value)
  local _, phase, flags, ended_by, failures, interruptions, crashes, till, expires, first, fence, generation, ended_fence,
    ended_token, print = unpack_from(HEAD, value)
  local is_held = phase <= PUBLISHES
  return {
    phase = phase, flags = flags, ended_by = ended_by, failures = failures, interruptions = interruptions, crashes = crashes,
    till = till, expires = expires, first = first, fence = fence, generation = generation, ended_fence = ended_fence,
    ended_token = ended_token, print = print,
    token = is_held and sub(value, HEAD_LEN + 1, HEAD_LEN + 16) or '',
    tail = sub(value, HEAD_LEN + (is_held and 17 or 1)),
  }
end

local function is_live(record)
  return record.phase <= PUBLISHES and now < record.till
end

local function is_expired(record)
  return record.expires <= now and not is_live(record)
end

-- The keys of a run expire together as a rule, so their time is printed once.
local last_expires, last_millis

local function set(key, value, expires)
  reply[2] = 1
  if expires - now > UNTIL_OUTCOME / 2 then
    call('SET', key, value)
  else
    if expires ~= last_expires then last_expires, last_millis = expires, digits(math.ceil(expires / 1000)) end
    call('SET', key, value, 'PXAT', last_millis)
  end
  return value
end

local function encode(r)
  return pack(HEAD, VERSION, r.phase, r.flags, r.ended_by, r.failures, r.interruptions, r.crashes, r.till, r.expires, r.first,
    r.fence, r.generation, r.ended_fence, r.ended_token, r.print) .. (r.phase <= PUBLISHES and r.token or '') .. r.tail
end

local function write(key, record)
  return set(key, encode(record), record.expires)
end

-- Changes nothing, but is a write: `WAITAOF` vouches for nothing that its own connection has not written.
local function touch(key)
  reply[2] = 1
  call('APPEND', key, '')
end

-- A fence stays in two halves: it can be beyond what a double holds.
local NOW_HIGH, NOW_LOW = math.floor(now / HALF), now % HALF
local NOW_FENCE = pack('>I4I4', NOW_HIGH, NOW_LOW)

local function fence_after(record)
  if not record then return NOW_FENCE end
  local high, low = unpack_from('>I4I4', record.fence)
  if high < NOW_HIGH or (high == NOW_HIGH and low < NOW_LOW) then return NOW_FENCE end
  if low < HALF - 1 then return pack('>I4I4', high, low + 1) end
  return high < HALF - 1 and pack('>I4I4', high + 1, 0) or record.fence
end

-- A new generation.
local function fresh(fence, print, expires)
  return {
    phase = RELEASED, flags = 0, ended_by = 0, failures = 0, interruptions = 0, crashes = 0, till = now, expires = expires,
    first = now, fence = fence, generation = fence, ended_fence = NO_FENCE, ended_token = NO_TOKEN, print = print, token = '',
    tail = '',
  }
end

-- The first byte of a fingerprint is its version; 0 is none.
local function conflicts(kept, brought)
  local version = byte(kept)
  return version ~= 0 and version == byte(brought) and kept ~= brought
end

local function either(kept, brought)
  return byte(kept) ~= 0 and kept or brought
end

local function one_more(count)
  return math.min(count + 1, 65535)
end

local function charge_interruption(record)
  if record.flags % 2 == STARTED then
    record.interruptions = one_more(record.interruptions)
    if record.flags >= ALONE then record.crashes = one_more(record.crashes) end
  end
end

-- What is said of a key: the record that was there, in a table if it was replaced; without one, the status.
local function found(status, value)
  if not value or status > WRITTEN then return status end
  return status == KEPT and value or { value }
end

-- Calls `decide(key, value, argument, at)` for each key from `KEYS[first]` on. That returns a status, the value if it has written
-- one, and whether its group goes on. An argument begins with 1 and the name of its group, if it has one.
local function each_record(first, decide)
  local values, written, stopped = call('MGET', unpack(KEYS, first)), {}, nil
  for at = 1, #values do
    local key, argument = KEYS[first + at - 1], ARGV[at]
    local value, status, new, goes_on = written[key] or values[at], KEPT, nil, false
    if stopped and stopped[sub(argument, 1, 9)] then
      status = BEHIND
    elseif not value or is_readable(value) then
      status, new, goes_on = decide(key, value, argument, at)
    end
    if new then written[key] = new end
    if not goes_on and byte(argument) == 1 then
      stopped = stopped or {}
      stopped[sub(argument, 1, 9)] = true
    end
    reply[replied + at] = found(status, value)
  end
end
