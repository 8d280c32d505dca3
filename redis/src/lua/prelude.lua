-- The start of every script. Times come from the server's clock, in microseconds, which a double holds exactly.
local call, pack, unpack_from = redis.call, struct.pack, struct.unpack
local time = call('TIME')
local now = time[1] * 1000000 + time[2]

-- The reply holds the time, then 1 if anything was written (scripts set `reply[2]`), and then the script's own
-- values. `replied` is its current length.
local reply, replied = { now, 0 }, 2

local function respond(value)
  replied = replied + 1
  reply[replied] = value
end

-- Formats an integer exactly. `tostring` and `..` keep only 14 digits.
local function digits(number)
  return string.format('%.0f', number)
end
