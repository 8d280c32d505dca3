-- Removes, blocks or dead-letters entries that were taken. The arguments are the queue, and then three per entry: the
-- disposition packed with the shard, fencing token, number and delay; the reason; and the history.
local queue = queue_of(argument())

while consumed < #ARGV do
  local kind, shard, fence, number, delay = unpack_from('>BI4c8c8d', argument())
  local reason, history, is_valid = argument(), argument(), is_held(queue, shard, fence)
  if is_valid then finish(queue, kind, number, delay, reason, history) end
  respond(is_valid and 1 or 0)
end
touch_store()
return reply
