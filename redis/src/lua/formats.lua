-- The two forms of a record, as record.rs describes them, and what every verb of records needs.
local LONG, LONG_HEAD, LONG_LEN = 1, '>BBBBHHHdddc8c8c8c16c33', 107
local SHORT, SHORT_HEAD, SHORT_LEN, FINGERPRINT_LEN = 2, '>BBBdd', 43, 33
local RUNNING, PUBLISHING, RELEASED, DEAD_LETTER_PENDING, COMPLETED, FAILED = 0, 1, 2, 3, 4, 5
local STARTED, ISOLATED, HAS_FINGERPRINT = 1, 2, 4
-- A verb's number is also what its record says that it was ended by.
local COMPLETE, RETRY, FAIL_PERMANENTLY, DEAD_LETTERED, RELEASE, START, RENEW = 1, 2, 3, 4, 5, 6, 7
local UNCHANGED, WRITTEN, BEHIND, FULL, COMPLETED_ON_FAST_PATH = 0, 1, 2, 3, 4
local UNTIL_OUTCOME = 200 * 365 * 24 * 3600 * 1000000
local HALF = 4294967296
local byte, sub, try_call = string.byte, string.sub, redis.pcall

-- A fence stays in two halves: it can be beyond what a double holds.
local function fence_at(time)
  return pack('>I4I4', math.floor(time / HALF), time % HALF)
end

local NOW_FENCE = fence_at(now)

-- The keys of a run expire together as a rule, so their time is printed once.
local last_expires, last_millis

-- For `PXAT`; none if the key is to stay.
local function millis_of(expires)
  if expires ~= last_expires then
    last_expires, last_millis = expires, expires - now <= UNTIL_OUTCOME / 2 and digits(math.ceil(expires / 1000))
  end
  return last_millis
end

-- For a command that answers with a key's value. Another's key of another type is a record that can't be read, and fails no other.
local function as_value(result)
  if type(result) ~= 'table' then return result end
  if sub(result.err, 1, 9) ~= 'WRONGTYPE' then error(result) end
  return ''
end

-- Groups that don't go on. An argument begins with 1 and the name of its group, if it has one.
local stopped

local function is_behind(argument)
  return stopped and stopped[sub(argument, 1, 9)]
end
