-- Constants for the two record formats that record.rs describes, and helpers for every script that handles records.
local LONG, LONG_HEAD, LONG_LEN = 1, '>BBBBHHHdddc8c8c8c16c33', 107
local SHORT, SHORT_HEAD, SHORT_LEN, FINGERPRINT_LEN = 2, '>BBBdd', 43, 33
local RUNNING, PUBLISHING, RELEASED, DEAD_LETTER_PENDING, COMPLETED, FAILED = 0, 1, 2, 3, 4, 5
local STARTED, ISOLATED, HAS_FINGERPRINT = 1, 2, 4
-- A record also stores one of these numbers, for the transition that ended its last claim.
local COMPLETE, RETRY, FAIL_PERMANENTLY, DEAD_LETTERED, RELEASE, START, RENEW = 1, 2, 3, 4, 5, 6, 7
local UNCHANGED, WRITTEN, BEHIND, FULL, COMPLETED_ON_FAST_PATH = 0, 1, 2, 3, 4
local UNTIL_OUTCOME = 200 * 365 * 24 * 3600 * 1000000
-- 2^32, the weight of a fencing token's upper half.
local HALF = 4294967296
local byte, sub, try_call = string.byte, string.sub, redis.pcall

-- Encodes a fencing token in two 32-bit halves, because it can exceed the precision of a double.
local function fence_at(time)
  return pack('>I4I4', math.floor(time / HALF), time % HALF)
end

local NOW_FENCE = fence_at(now)

-- The keys of one run usually expire at the same time, so the formatted time is cached.
local last_expires, last_millis

-- Returns the argument for `PXAT`, or false if the key must not expire.
local function millis_of(expires)
  if expires ~= last_expires then
    last_expires, last_millis = expires, expires - now <= UNTIL_OUTCOME / 2 and digits(math.ceil(expires / 1000))
  end
  return last_millis
end

-- Unwraps the result of a command that returns a key's value. A foreign key of another type becomes an undecodable
-- record, so that it does not fail the other keys.
local function as_value(result)
  if type(result) ~= 'table' then return result end
  if sub(result.err, 1, 9) ~= 'WRONGTYPE' then error(result) end
  return ''
end

-- The ordered groups in which a key could not proceed, so that their later keys are skipped. An argument's first 9
-- bytes identify its group (the byte 1 and an ID, or zeros for none), so the other fields start at byte 10.
local stopped

local function is_behind(argument)
  return stopped and stopped[sub(argument, 1, 9)]
end
