-- The holder, the queue, whether it leaves; then the shards.
local me, queue = argument(), queue_of(argument())
if argument() == '1' then call('ZREM', queue .. 'holders', me) end
while taken < #ARGV do
  local shard = argument()
  if lease_of(queue, shard) == me then call('HDEL', queue .. 'shards', shard) end
end
return reply
