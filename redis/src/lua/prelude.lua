-- The head of every script. Times are the server's, in microseconds: a double holds them exactly.
local call, pack, unpack_from = redis.call, struct.pack, struct.unpack
local time = call('TIME')
local now = time[1] * 1000000 + time[2]

-- The time, whether anything was written, and then what the verb answers.
local reply, replied = { now, 0 }, 2

local function respond(value)
  replied = replied + 1
  reply[replied] = value
end

-- `tostring` and `..` keep only 14 digits.
local function digits(number)
  return string.format('%.0f', number)
end
