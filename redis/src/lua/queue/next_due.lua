-- Returns for each queue in the arguments the microseconds until its next entry is due, or -1 if it has none.
while consumed < #ARGV do
  local queue, soonest = queue_of(argument()), math.huge
  for shard = 0, SHARDS - 1 do
    local delayed = first_of(queue .. 'delayed:' .. shard)
    local blocked_until = call('ZRANGE', queue .. 'waits:' .. shard, 0, 0, 'WITHSCORES')[2]
    if first_of(queue .. 'ready:' .. shard) then soonest = now end
    if delayed then soonest = math.min(soonest, (unpack_from('>d', delayed))) end
    if blocked_until then soonest = math.min(soonest, tonumber(blocked_until)) end
    if soonest <= now then break end
  end
  respond(soonest == math.huge and -1 or math.max(soonest - now, 0))
end
return reply
