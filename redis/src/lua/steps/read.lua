-- Returns a log of steps. If the argument is 1, an empty write makes the following `WAITAOF` cover the log.
local log = call('GET', KEYS[1])
if log and ARGV[1] == '1' then
  reply[2] = 1
  call('APPEND', KEYS[1], '')
end
respond(log or '')
return reply
