-- Returns the number of blocked keys. The argument is the queue.
local queue, total = queue_of(argument()), 0
for shard = 0, SHARDS - 1 do total = total + call('ZCARD', queue .. 'waits:' .. shard) end
respond(total)
return reply
