-- The queue, the list, where to begin, the most entries and bytes. Answers with member, row, body and reason of each.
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
