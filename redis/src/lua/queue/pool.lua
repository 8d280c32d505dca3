-- Helpers for take_in_order.lua, which reserves due entries of any shard. Its arguments are the worker, the queue,
-- the limit, the most bytes, and the numbers to skip. Its reply is that of take.lua.
local worker, queue, limit, max_bytes = argument(), queue_of(argument()), tonumber(argument()), tonumber(argument())
local left_out, left_out_count, reserved = {}, 0, {}
local emitted, bytes, MORE = 0, 0, replied + 1
respond(0)

local function leave_out(numbers)
  for number in each_number(numbers) do left_out[number] = true end
  left_out_count = left_out_count + #numbers / 8
end

-- Adds an entry to the reply without counting it against the limit, and returns its row.
local function append(number)
  local row, value = row_of(queue, number)
  bytes, reserved[#reserved + 1] = bytes + row.len, number
  respond(number)
  respond(value)
  respond(call('HGET', queue .. 'bodies', row.body))
  return row
end

-- Adds an entry to the reply and returns its row, unless the reply is full.
local function emit(number, max_count)
  if emitted >= max_count or bytes >= max_bytes then
    reply[MORE] = 1
    return nil
  end
  emitted = emitted + 1
  return append(number)
end

local function move_due()
  local dues = {}
  for due in merged(queue, 'delayed:', limit, { last = now }) do
    if #dues == MAX_MOVED then
      reply[MORE] = 1
      break
    end
    dues[#dues + 1] = due
  end
  for _, due in ipairs(dues) do make_ready(queue, due) end
end

-- Runs a take in which `choose` emits the entries, and returns the reply.
local function take(choose)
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
    choose()
  end

  -- Only a member's reservations are stored, because nothing would remove any others.
  local after = table.concat(reserved)
  if after ~= before and call('ZSCORE', queue .. 'members', worker) then call('HSET', queue .. 'reserved', worker, after) end
  -- Make the caller wait for `WAITAOF`, so that no entry is taken before it is durable.
  if emitted > 0 then touch_store() end
  return reply
end
