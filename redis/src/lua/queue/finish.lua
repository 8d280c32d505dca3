-- Removes, blocks or dead-letters entries that were taken. The arguments are the queue, and then three per entry: the
-- disposition packed with the shard, fencing token, number and delay; the reason; and the history.
local DONE, WAIT = 0, 1
local queue = queue_of(argument())

local function apply(kind, number, delay, reason, history)
  if kind == DONE then return done(queue, number) end
  local row = unlist(queue, number)
  if row and kind == WAIT then
    row.history = history
    put_row(queue, number, row)
    call('ZADD', queue .. 'aside:' .. shard_of(row.order), 0, row.order .. number)
    call('ZADD', queue .. 'waits:' .. shard_of(row.order), digits(now + delay), row.order)
  elseif row then
    leave(queue, number, row)
    put_dead(queue, number, row, reason, history)
  end
end

while consumed < #ARGV do
  local kind, shard, fence, number, delay = unpack_from('>BI4c8c8d', argument())
  local reason, history, is_valid = argument(), argument(), is_held(queue, shard, fence)
  if is_valid then apply(kind, number, delay, reason, history) end
  respond(is_valid and 1 or 0)
end
touch_store()
return reply
