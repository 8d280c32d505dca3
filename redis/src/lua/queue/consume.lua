-- Helpers for the scripts that take and finish entries, by shard or in a pool.
-- The most entries that one call reads per blocked ordering key, and the most that it moves to another list.
local MAX_RUN, MAX_MOVED = 32, 256
local DONE, WAIT = 0, 1

-- Iterates over concatenated entry numbers.
local function each_number(numbers)
  return string.gmatch(numbers, '........')
end

-- Moves a member of a delayed list to the end of the queue.
local function make_ready(queue, due)
  local number = string.sub(due, 9)
  local row = row_of(queue, number)
  call('ZREM', queue .. 'delayed:' .. shard_of(row.order), due)
  call('ZREM', queue .. 'ages', due)
  call('HDEL', queue .. 'rows', number)
  unindex(queue, number, row)
  enlist(queue, next_number(queue), row)
end

-- Removes, blocks or dead-letters an entry.
local function finish(queue, kind, number, delay, reason, history)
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
