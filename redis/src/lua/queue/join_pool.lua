-- Joins a pool or renews the membership, or leaves with a lease of zero. The arguments are the worker, the queue and
-- the lease. It returns the counts.
local worker, queue, lease = argument(), queue_of(argument()), tonumber(argument())

local function remove_member(member)
  call('ZREM', queue .. 'members', member)
  call('HDEL', queue .. 'reserved', member)
end

for _, lapsed in ipairs(call('ZRANGE', queue .. 'members', '-inf', digits(now), 'BYSCORE')) do remove_member(lapsed) end
if lease == 0 then remove_member(worker) else call('ZADD', queue .. 'members', digits(now + lease), worker) end

respond_with_counts(queue)
return reply
