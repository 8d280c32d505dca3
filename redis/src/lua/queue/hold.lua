-- Acquires and renews shard leases. The arguments are the holder, and then each queue's name and lease duration.
-- For each queue it returns the leases, whether any entry is due, and the counts. A lease is a shard, its fencing
-- token, and whether it exceeds the holder's fair share.
local holder_id = argument()

local function is_due(queue, shard)
  local delayed = first_of(queue .. 'delayed:' .. shard)
  return first_of(queue .. 'ready:' .. shard) or (delayed and unpack_from('>d', delayed) <= now)
    or call('ZRANGE', queue .. 'waits:' .. shard, '-inf', digits(now), 'BYSCORE', 'LIMIT', 0, 1)[1]
end

while consumed < #ARGV do
  local queue, deadline = queue_of(argument()), now + argument()
  call('ZREMRANGEBYSCORE', queue .. 'holders', '-inf', digits(now))
  call('ZADD', queue .. 'holders', digits(deadline), holder_id)
  local share, mine, free = math.ceil(SHARDS / call('ZCARD', queue .. 'holders')), {}, {}
  for shard = 0, SHARDS - 1 do
    local holder, ends, fence = lease_of(queue, shard)
    if holder == holder_id then
      mine[#mine + 1] = { shard, fence }
    elseif not holder or ends <= now then
      free[#free + 1] = shard
    end
  end
  for index = 1, math.min(#free, share - #mine) do mine[#mine + 1] = { free[index], next_number(queue) } end
  local has_entries, due = call('HGET', queue .. 'counts', 'waiting'), 0
  for index, lease in ipairs(mine) do
    call('HSET', queue .. 'shards', lease[1], pack('>c16dc8', holder_id, deadline, lease[2]))
    lease[3] = index > share and 1 or 0
    if has_entries and due == 0 and is_due(queue, lease[1]) then due = 1 end
  end
  respond(mine)
  respond(due)
  respond_with_counts(queue)
end
return reply
