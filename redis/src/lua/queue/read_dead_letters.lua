-- Reads dead letters. The arguments are the queue, the limit on bytes, and the entry numbers.
-- For each number it returns the reason, followed by the row and the body if there is such a dead letter.
local queue, bytes = queue_of(argument()), tonumber(argument())
while consumed < #ARGV and bytes > 0 do
  local number = argument()
  local reason = call('HGET', queue .. 'reasons', number)
  respond(reason)
  if reason then
    local row, value = row_of(queue, number)
    respond(value)
    respond(call('HGET', queue .. 'bodies', row.body))
    bytes = bytes - row.len
  end
end
return reply
