-- Takes and reserves due entries of any shard. The arguments are the worker, the queue, the limits on entries and
-- bytes, and the numbers to skip. The reply is that of take.lua.
local worker, queue, limit, max_bytes = argument(), queue_of(argument()), tonumber(argument()), tonumber(argument())
local left_out, left_out_count, reserved = {}, 0, {}
local emitted, bytes, MORE = 0, 0, replied + 1
respond(0)

local function leave_out(numbers)
  for number in each_number(numbers) do left_out[number] = true end
  left_out_count = left_out_count + #numbers / 8
end

-- Returns an iterator that merges one list of all shards, oldest first, without the entries that are left out. It
-- ends at the time or number `last`. The list `waits` is sorted by score, and the others by their first eight bytes.
local function merged(list, last)
  local cursors, has_scores = {}, list == 'waits:'
  local page_len = math.ceil((limit + (list == 'ready:' and left_out_count or 0)) / SHARDS) + 1
  local function advance(cursor)
    local page, index = cursor.page, cursor.index
    repeat
      index = index + (has_scores and 2 or 1)
      if not page[index] then
        local from, to = cursor.offset, cursor.offset + page_len - 1
        page = has_scores and call('ZRANGE', cursor.key, from, to, 'WITHSCORES') or call('ZRANGE', cursor.key, from, to)
        index, cursor.offset = 1, to + 1
      end
    until has_scores or not left_out[page[index]]
    cursor.page, cursor.index = page, index
    cursor.rank = page[index] and (has_scores and tonumber(page[index + 1]) or unpack_from('>d', page[index]))
  end
  for shard = 0, SHARDS - 1 do
    local cursor = { key = queue .. list .. shard, page = {}, index = 0, offset = 0 }
    advance(cursor)
    cursors[#cursors + 1] = cursor
  end
  return function()
    local oldest
    for _, cursor in ipairs(cursors) do
      if cursor.rank and cursor.rank <= last and (not oldest or cursor.rank < oldest.rank) then oldest = cursor end
    end
    if not oldest then return nil end
    local member = oldest.page[oldest.index]
    advance(oldest)
    return member
  end
end

-- Adds an entry to the reply and returns true, unless the reply is full.
local function emit(number, max_count)
  if emitted >= max_count or bytes >= max_bytes then
    reply[MORE] = 1
    return false
  end
  local row, value = row_of(queue, number)
  emitted, bytes, reserved[#reserved + 1] = emitted + 1, bytes + row.len, number
  respond(number)
  respond(value)
  respond(call('HGET', queue .. 'bodies', row.body))
  return true
end

local function move_due()
  local dues = {}
  for due in merged('delayed:', now) do
    if #dues == MAX_MOVED then
      reply[MORE] = 1
      break
    end
    dues[#dues + 1] = due
  end
  for _, due in ipairs(dues) do make_ready(queue, due) end
end

local function take_blocked(max_count)
  for order in merged('waits:', now) do
    for _, member in ipairs(blocked_entries(queue, order, MAX_RUN)) do
      local number = string.sub(member, 9)
      if not left_out[number] and not emit(number, max_count) then return end
    end
  end
end

leave_out(argument())
local before = call('HGET', queue .. 'reserved', worker) or ''
for number in each_number(before) do
  if left_out[number] then reserved[#reserved + 1] = number end
end

if limit > 0 and call('HGET', queue .. 'counts', 'waiting') then
  for _, member in ipairs(unexpired(queue .. 'members', -1)) do
    if member ~= worker then leave_out(call('HGET', queue .. 'reserved', member) or '') end
  end
  move_due()
  local next_ready = merged('ready:', math.huge)
  local ready = next_ready()
  take_blocked(ready and math.ceil(limit / 2) or limit)
  while ready and emit(ready, limit) do ready = next_ready() end
end

-- Only a member's reservations are stored, because nothing would remove any others.
local after = table.concat(reserved)
if after ~= before and call('ZSCORE', queue .. 'members', worker) then call('HSET', queue .. 'reserved', worker, after) end
-- Make the caller wait for `WAITAOF`, so that no entry is taken before it is durable.
if emitted > 0 then touch_store() end
return reply
