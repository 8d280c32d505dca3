-- Makes a delayed entry due, removes it or dead-letters it. The arguments are the queue, the entry's number, the
-- action and the reason. It returns whether it did so.
local queue, number, action, reason = queue_of(argument()), argument(), argument(), argument()
local row = row_of(queue, number)
local delayed = row and row.has_note == 0 and queue .. 'delayed:' .. shard_of(row.order)
local is_found = delayed and call('ZREM', delayed, bytes_of(row.at) .. number) == 1
respond(is_found and 1 or 0)
if not is_found then return reply end

leave(queue, number, row)
row.at = math.min(row.at, now)
if action == 'due' then
  -- It stays in the delayed list, so that it can't overtake entries that were due earlier.
  put_row(queue, number, row)
  index(queue, number, row)
  count_in(queue, row, 1)
  call('ZADD', queue .. 'ages', 0, bytes_of(row.at) .. number)
  call('ZADD', delayed, 0, bytes_of(row.at) .. number)
elseif action == 'dead' then
  put_dead(queue, number, row, reason, row.history)
else
  delete(queue, number, row)
end
reply[2] = 1
return reply
