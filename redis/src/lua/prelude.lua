-- The start of every script. Times come from the server's clock, in microseconds, which a double holds exactly.
local call, pack, unpack_from = redis.call, struct.pack, struct.unpack
local time = call('TIME')
local now = time[1] * 1000000 + time[2]

-- The reply holds the time, whether anything was written, and then the script's own values.
local reply, replied = { now, 0 }, 2

local function respond(value)
  replied = replied + 1
  reply[replied] = value
end

-- Formats an integer exactly. `tostring` and `..` keep only 14 digits.
local function digits(number)
  return string.format('%.0f', number)
end
