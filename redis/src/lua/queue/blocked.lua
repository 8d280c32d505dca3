-- Helpers for the scripts that keep the order of each key.
local function blocked_until(queue, order)
  return tonumber(call('ZSCORE', queue .. 'waits:' .. shard_of(order), order))
end

-- Adds an entry to the blocked entries of its key. A key that is blocked already keeps its time.
local function block(queue, number, order, due)
  call('ZADD', queue .. 'aside:' .. shard_of(order), 0, order .. number)
  call('ZADD', queue .. 'waits:' .. shard_of(order), 'NX', digits(due), order)
end

local function make_due(queue, order)
  call('ZADD', queue .. 'waits:' .. shard_of(order), digits(now), order)
end

-- A history is empty, or in postcard's encoding: the failures and postponements as varints, and an optional error.
local function has_history(row)
  return row.history ~= '' and row.history ~= '\0\0\0'
end

local function is_postponed(row)
  return (string.match(row.history, '^[\128-\255]*.(.)') or '\0') ~= '\0'
end
