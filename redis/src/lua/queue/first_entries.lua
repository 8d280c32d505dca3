-- Reads the first entries of blocked keys. The arguments are the queue, the limit on bytes, and the keys. For each key it
-- returns its number of entries. If it has any, the remaining delay and the entry's number, row and body follow.
local queue, bytes = queue_of(argument()), tonumber(argument())
-- The documented permissions don't include `ZLEXCOUNT`.
local max_counted = math.max(101, math.min(1001, math.floor(20000 / #ARGV)))
while consumed < #ARGV and bytes > 0 do
  local order = argument()
  local entries = blocked_entries(queue, order, max_counted)
  respond(#entries)
  if entries[1] then
    local number = string.sub(entries[1], -8)
    local row, value = row_of(queue, number)
    respond(math.max(0, blocked_until(queue, order) - now))
    respond(number)
    respond(value)
    respond(call('HGET', queue .. 'bodies', row.body))
    bytes = bytes - row.len
  end
end
return reply
