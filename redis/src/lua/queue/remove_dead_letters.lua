-- Resends or discards dead letters. The arguments are the queue, whether to resend, and the entry numbers.
local queue, is_resent, removed = queue_of(argument()), argument() == '1', 0
while consumed < #ARGV do
  local number = argument()
  if call('ZREM', queue .. 'dead', number) == 1 then
    local row = row_of(queue, number)
    removed, reply[2] = removed + 1, 1
    count(queue, 'dead:' .. call('HGET', queue .. 'reasons', number), -1)
    count(queue, 'dead_bytes', -row.len)
    call('HDEL', queue .. 'reasons', number)
    if is_resent then
      call('HDEL', queue .. 'rows', number)
      row.at, row.history = now, ''
      enlist(queue, next_number(queue), row)
      count_in(queue, row, 1)
    else
      delete(queue, number, row)
    end
  end
end
respond(removed)
return reply
