-- Finds a waiting entry whose ID is indexed. The arguments are the queue, the ID, and the number after which to search.
-- If there is such an entry, it returns its number, row and body.
local queue, id, after = queue_of(argument()), argument(), argument()
local last = '(' .. id .. '\255'
while true do
  local member = call('ZRANGE', queue .. 'ids', '(' .. id .. after, last, 'BYLEX', 'LIMIT', 0, 1)[1]
  if not member then return reply end
  after = string.sub(member, -8)
  local row, value = row_of(queue, after)
  -- An earlier release may have removed an entry without updating the index.
  if row and call('ZSCORE', queue .. 'ages', bytes_of(row.at) .. after) then
    respond(after)
    respond(value)
    respond(call('HGET', queue .. 'bodies', row.body))
    return reply
  end
end
