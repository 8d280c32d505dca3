-- Takes the entries that are due. The arguments are the queue, the limits on entries and bytes, the numbers to skip,
-- and then each shard's number and fencing token. It returns whether more entries are due, and then each entry's
-- number, row and body.
local queue, limit, max_bytes, skipped = queue_of(argument()), tonumber(argument()), tonumber(argument()), argument()
local skip, skips, shards = {}, #skipped / 8, {}
for number in each_number(skipped) do skip[number] = true end
while consumed < #ARGV do
  local shard, fence = argument(), argument()
  if is_held(queue, shard, fence) then shards[#shards + 1] = shard end
end
local emitted, bytes, moved, MORE = 0, 0, 0, replied + 1
respond(0)

-- Call this only when there is another entry to take, because it sets the "more" flag if the reply is full.
local function is_full(max_count)
  if emitted < max_count and bytes < max_bytes and moved < MAX_MOVED then return false end
  reply[MORE] = 1
  return true
end

local function emit(number, row, value)
  emitted, bytes = emitted + 1, bytes + row.len
  respond(number)
  respond(value)
  respond(call('HGET', queue .. 'bodies', row.body))
end

local function move_due(shard)
  local delayed = queue .. 'delayed:' .. shard
  local dues = call('ZRANGE', delayed, '-', '(' .. bytes_of(now + 1), 'BYLEX', 'LIMIT', 0, MAX_MOVED / 4)
  for _, due in ipairs(dues) do make_ready(queue, due) end
  if #dues == MAX_MOVED / 4 then reply[MORE] = 1 end
end

local function take_blocked(shard, max_count)
  local count = digits(math.max(max_count - emitted, 0) + skips + 1)
  for _, order in ipairs(call('ZRANGE', queue .. 'waits:' .. shard, '-inf', digits(now), 'BYSCORE', 'LIMIT', 0, count)) do
    for _, member in ipairs(blocked_entries(queue, order, MAX_RUN)) do
      local number = string.sub(member, 9)
      if not skip[number] then
        if is_full(max_count) then return end
        emit(number, row_of(queue, number))
      end
    end
  end
end

local function take_ready(shard)
  local ready, after = queue .. 'ready:' .. shard, '-'
  repeat
    local numbers = call('ZRANGE', ready, after, '+', 'BYLEX', 'LIMIT', 0, 128)
    for _, number in ipairs(numbers) do
      after = '(' .. number
      if not skip[number] then
        if is_full(limit) then return end
        local row, value = row_of(queue, number)
        local waits = call('ZSCORE', queue .. 'waits:' .. shard, row.order)
        if waits then
          moved = moved + 1
          call('ZREM', ready, number)
          call('ZADD', queue .. 'aside:' .. shard, 0, row.order .. number)
          if tonumber(waits) <= now then reply[MORE] = 1 end
        else
          emit(number, row, value)
        end
      end
    end
  until #numbers < 128
end

if call('HGET', queue .. 'counts', 'waiting') then
  local max_blocked = limit
  for _, shard in ipairs(shards) do
    move_due(shard)
    if first_of(queue .. 'ready:' .. shard) then max_blocked = math.ceil(limit / 2) end
  end
  for _, shard in ipairs(shards) do take_blocked(shard, max_blocked) end
  for _, shard in ipairs(shards) do take_ready(shard) end
end
-- Make the caller wait for `WAITAOF`, so that no entry is taken before it is durable.
if emitted > 0 then touch_store() end
return reply
