-- The queue, the most entries and bytes, the numbers to skip; then number and fence of each shard. Answers whether there is
-- more, and then with number, row and body of each entry.
local MAX_RUN, MOST_MOVED = 32, 256
local queue, limit, most_bytes, skipped = queue_of(argument()), tonumber(argument()), tonumber(argument()), argument()
local skip, skips, shards = {}, #skipped / 8, {}
for at = 1, #skipped, 8 do skip[string.sub(skipped, at, at + 7)] = true end
while taken < #ARGV do
  local shard, fence = argument(), argument()
  if is_held(queue, shard, fence) then shards[#shards + 1] = shard end
end
local given, bytes, moved, MORE = 0, 0, 0, replied + 1
answer(0)

-- Asked when there is one more.
local function is_full(most)
  if given < most and bytes < most_bytes and moved < MOST_MOVED then return false end
  reply[MORE] = 1
  return true
end

local function give(number, row, value)
  given, bytes = given + 1, bytes + row.len
  answer(number)
  answer(value)
  answer(call('HGET', queue .. 'bodies', row.body))
end

local function make_ready(shard)
  local delayed = queue .. 'delayed:' .. shard
  local dues = call('ZRANGE', delayed, '-', '(' .. bytes_of(now + 1), 'BYLEX', 'LIMIT', 0, MOST_MOVED / 4)
  for _, due in ipairs(dues) do
    local number = string.sub(due, 9)
    local row = row_of(queue, number)
    call('ZREM', delayed, due)
    call('ZREM', queue .. 'ages', due)
    call('HDEL', queue .. 'rows', number)
    enlist(queue, next_number(queue), row)
  end
  if #dues == MOST_MOVED / 4 then reply[MORE] = 1 end
end

local function take_aside(shard, most)
  local count = digits(math.max(most - given, 0) + skips + 1)
  for _, order in ipairs(call('ZRANGE', queue .. 'waits:' .. shard, '-inf', digits(now), 'BYSCORE', 'LIMIT', 0, count)) do
    for _, member in ipairs(aside_of(queue, order, MAX_RUN)) do
      local number = string.sub(member, 9)
      if not skip[number] then
        if is_full(most) then return end
        give(number, row_of(queue, number))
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
          give(number, row, value)
        end
      end
    end
  until #numbers < 128
end

if call('HGET', queue .. 'counts', 'waiting') then
  local most_aside = limit
  for _, shard in ipairs(shards) do
    make_ready(shard)
    if first_of(queue .. 'ready:' .. shard) then most_aside = math.ceil(limit / 2) end
  end
  for _, shard in ipairs(shards) do take_aside(shard, most_aside) end
  for _, shard in ipairs(shards) do take_ready(shard) end
end
-- No entry is taken before it is durable.
if given > 0 then touch_store() end
return reply
