-- Lists a page of entries. The arguments are the queue, the list, the cursor, and the limits on entries and bytes.
-- For each entry it returns the sorted set member, the row, the body and the reason.
local queue, list, after, limit, bytes = queue_of(argument()), argument(), argument(), argument(), tonumber(argument())
for _, member in ipairs(call('ZRANGE', queue .. list, after == '' and '-' or '(' .. after, '+', 'BYLEX', 'LIMIT', 0, limit)) do
  local number = string.sub(member, -8)
  local row, value = row_of(queue, number)
  respond(member)
  respond(value)
  respond(call('HGET', queue .. 'bodies', row.body))
  respond(call('HGET', queue .. 'reasons', number))
  bytes = bytes - row.len
  if bytes <= 0 then break end
end
return reply
