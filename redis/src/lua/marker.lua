-- Makes a mark unless it is there, and answers with what it holds.
local held = call('GET', KEYS[1])
if not held or held == '' then held = ARGV[1] end
call('SET', KEYS[1], held)
reply[2] = 1
respond(held)
return reply
