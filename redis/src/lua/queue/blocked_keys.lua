-- Lists blocked keys by shard and hash. The arguments are the queue, the key to start at, and the limit. It returns the
-- concatenated keys. It reads the blocked entries, because a key's position in `waits` changes with every retry.
local PAGE_LEN = 16
local queue, start, limit = queue_of(argument()), argument(), tonumber(argument())
local orders, shard, from = {}, shard_of(start), '[' .. start
while shard < SHARDS and #orders < limit do
  local members = call('ZRANGE', queue .. 'aside:' .. shard, from, '+', 'BYLEX', 'LIMIT', 0, PAGE_LEN)
  for _, member in ipairs(members) do
    local order = string.sub(member, 1, 8)
    if order ~= orders[#orders] and #orders < limit then orders[#orders + 1] = order end
  end
  if #members == PAGE_LEN then from = '(' .. orders[#orders] .. '\255' else shard, from = shard + 1, '-' end
end
respond(table.concat(orders))
return reply
