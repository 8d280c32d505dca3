-- Helpers for all queue scripts. They move entries between the keys that queue.rs describes.
--
-- KEYS[1] is the store's marker, which shares its prefix and slot with all those keys. KEYS[2] never exists. That
-- makes a Cluster refuse the whole script while the slot is migrating, instead of one command in the middle.
local STORE = string.sub(KEYS[1], 1, -5)
local QUEUES, NOTES = STORE .. 'queues', STORE .. 'notes'
local SHARDS = 16
-- A row holds the ID, ordering key, due time, body length, note flag and body number, followed by the history.
local ROW = '>c16c8ddBc8'

-- `argument()` returns the next argument.
local consumed = 0
local function argument()
  consumed = consumed + 1
  return ARGV[consumed]
end

local function queue_of(name)
  return STORE .. 'q:' .. #name .. ':' .. name .. ':'
end

-- Numbers are big-endian doubles, so their bytes sort in numeric order.
local function bytes_of(number)
  return pack('>d', number)
end

local function shard_of(order)
  return string.byte(order, 8) % SHARDS
end

local function first_of(key)
  return call('ZRANGE', key, 0, 0)[1]
end

-- Returns the next entry number or fencing token. It follows the clock, so that a number lost in a failover is not
-- reused.
local function next_number(queue)
  local number = math.max(now, (call('HGET', queue .. 'counts', 'last') or 0) + 1)
  call('HSET', queue .. 'counts', 'last', digits(number))
  reply[2] = 1
  return bytes_of(number)
end

-- Adding 0 turns -0 into 0, because the server does not accept -0 as an integer.
local function count(queue, field, by)
  if call('HINCRBY', queue .. 'counts', field, digits(by + 0)) == 0 then call('HDEL', queue .. 'counts', field) end
end

local function row_of(queue, number)
  local value = call('HGET', queue .. 'rows', number)
  if not value then return nil end
  local id, order, at, len, has_note, body, rest = unpack_from(ROW, value)
  return { id = id, order = order, at = at, len = len, has_note = has_note, body = body, history = string.sub(value, rest) }, value
end

local function put_row(queue, number, row)
  call('HSET', queue .. 'rows', number, pack(ROW, row.id, row.order, row.at, row.len, row.has_note, row.body) .. row.history)
end

local function is_indexed(row)
  return row.has_note == 0 and string.sub(row.id, 14) == 'job'
end

local function index(queue, number, row)
  if is_indexed(row) then call('ZADD', queue .. 'ids', 0, row.id .. number) end
end

local function unindex(queue, number, row)
  if is_indexed(row) then call('ZREM', queue .. 'ids', row.id .. number) end
end

-- Stores an entry's row, and adds the entry to the ready or delayed list. Returns its member of `ages`.
local function enlist(queue, number, row)
  put_row(queue, number, row)
  index(queue, number, row)
  local due = bytes_of(row.at) .. number
  call('ZADD', queue .. 'ages', 0, due)
  if row.at > now then
    call('ZADD', queue .. 'delayed:' .. shard_of(row.order), 0, due)
  else
    call('ZADD', queue .. 'ready:' .. shard_of(row.order), 0, number)
  end
  return due
end

-- Adds an entry to the queue's totals if `sign` is 1, or subtracts it if `sign` is -1.
local function count_in(queue, row, sign)
  count(queue, 'waiting', sign)
  count(queue, 'bytes', sign * row.len)
end

-- An entry takes three arguments: its queue's name, its packed ID, ordering key and delay, and its body.
local function new_row(name, head, body)
  local queue, id, order, delay = queue_of(name), unpack_from('>c16c8d', head)
  local number = next_number(queue)
  call('SADD', QUEUES, name)
  call('HSET', queue .. 'bodies', number, body)
  return queue, number, { id = id, order = order, at = now + delay, len = #body, has_note = 0, body = number, history = '' }
end

local function push(name, head, body, has_note)
  local queue, number, row = new_row(name, head, body)
  if has_note then
    row.has_note = 1
    call('HSET', NOTES, row.id, '\0')
  end
  count_in(queue, row, 1)
  return enlist(queue, number, row)
end

local function put_dead(queue, number, row, reason, history)
  row.history, row.has_note = history, 0
  put_row(queue, number, row)
  call('ZADD', queue .. 'dead', 0, number)
  call('HSET', queue .. 'reasons', number, reason)
  count(queue, 'dead:' .. reason, 1)
  count(queue, 'dead_bytes', row.len)
end

local function blocked_entries(queue, order, max_count)
  return call('ZRANGE', queue .. 'aside:' .. shard_of(order), '[' .. order, '(' .. order .. '\255', 'BYLEX', 'LIMIT', 0, max_count)
end

-- Removes an entry from the ready or blocked list. Returns its row if it was in one of them.
local function unlist(queue, number)
  local row = row_of(queue, number)
  if not row then return nil end
  local shard = shard_of(row.order)
  if call('ZREM', queue .. 'ready:' .. shard, number) == 0 then
    if call('ZREM', queue .. 'aside:' .. shard, row.order .. number) == 0 then return nil end
    if not blocked_entries(queue, row.order, 1)[1] then call('ZREM', queue .. 'waits:' .. shard, row.order) end
  end
  reply[2] = 1
  return row
end

-- Stops counting an unlisted entry as waiting, and removes its note.
local function leave(queue, number, row)
  call('ZREM', queue .. 'ages', bytes_of(row.at) .. number)
  unindex(queue, number, row)
  if row.has_note == 1 then call('HDEL', NOTES, row.id) end
  count_in(queue, row, -1)
end

local function delete(queue, number, row)
  call('HDEL', queue .. 'rows', number)
  call('HDEL', queue .. 'bodies', row.body)
end

-- Removes a finished entry completely.
local function done(queue, number)
  local row = unlist(queue, number)
  if row then
    leave(queue, number, row)
    delete(queue, number, row)
  end
end

-- Returns a shard's holder, lease expiry and fencing token.
local function lease_of(queue, shard)
  local lease = call('HGET', queue .. 'shards', shard)
  if lease then return unpack_from('>c16dc8', lease) end
end

local function is_held(queue, shard, fence)
  local _, _, held = lease_of(queue, shard)
  return held == fence
end

-- Returns the holders or members whose leases have not expired. A `max_count` of -1 means all.
local function unexpired(key, max_count)
  return call('ZRANGE', key, '(' .. digits(now), '+inf', 'BYSCORE', 'LIMIT', 0, max_count)
end

-- Responds with the queue's counts, its oldest entry, and whether it has a live member or shard lease.
local function respond_with_counts(queue)
  local is_attended = #unexpired(queue .. 'members', 1)
  for _, lease in ipairs(call('HVALS', queue .. 'shards')) do
    if now < unpack_from('>d', lease, 17) then is_attended = 1 end
  end
  respond(call('HGETALL', queue .. 'counts'))
  respond(first_of(queue .. 'ages') or '')
  respond(is_attended)
end

-- Makes an empty write. `WAITAOF` then also covers the earlier run of a retried call that finds nothing left to do.
local function touch_store()
  reply[2] = 1
  call('APPEND', KEYS[1], '')
end
