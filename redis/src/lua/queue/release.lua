-- Releases shard leases. The arguments are the holder, the queue, whether the holder leaves the queue, and the
-- shards.
local holder_id, queue = argument(), queue_of(argument())
if argument() == '1' then call('ZREM', queue .. 'holders', holder_id) end
while consumed < #ARGV do
  local shard = argument()
  if lease_of(queue, shard) == holder_id then call('HDEL', queue .. 'shards', shard) end
end
return reply
