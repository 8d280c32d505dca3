-- Creates a marker key if it is missing, and returns its value.
local held = call('GET', KEYS[1])
if not held or held == '' then held = ARGV[1] end
call('SET', KEYS[1], held)
reply[2] = 1
respond(held)
return reply
