-- The Lua version of `queue::amend`, for the record KEYS[3]. The arguments are the queue; the entry's ID and ordering
-- key, packed with a duration; and a reason. With a reason it cancels the entry, and the duration is the retention.
-- Otherwise it reschedules the entry, and the duration is the delay. It returns whether it did so.
local PAGE_LEN, MAX_PROBES = 64, 1024
local CANCELLED_WHILE_WAITING = 8
local key, queue = KEYS[3], queue_of(argument())
local id, order, duration = unpack_from('>c16c8d', argument())
local reason = argument()

local function is_wanted(number)
  local value = call('HGET', queue .. 'rows', number)
  return value and sub(value, 1, 16) == id and row_of(queue, number).has_note == 1
end

-- Searches a range of a list whose members end with an entry number.
local function search(list, from, to)
  repeat
    local members = call('ZRANGE', queue .. list, from, to, 'BYLEX', 'LIMIT', 0, PAGE_LEN)
    for _, member in ipairs(members) do
      if is_wanted(sub(member, -8)) then return sub(member, -8) end
    end
    from = '(' .. (members[PAGE_LEN] or '')
  until #members < PAGE_LEN
end

-- A stored note can lack the hint. But numbers follow the clock, so an entry's first number is the time of its
-- acceptance plus its position in that call.
local function probe(accepted_at)
  for number = accepted_at, accepted_at + MAX_PROBES do
    if is_wanted(bytes_of(number)) then return bytes_of(number) end
  end
end

-- The record's hint is the entry's member of `ages`. An entry that becomes ready keeps the time in it, and gets a
-- higher number. The last resort, for an entry without a hint, is to read the queue, oldest first.
local function locate(record)
  local hint = record.tail ~= '' and record.tail or bytes_of(record.first)
  return search('aside:' .. shard_of(order), '[' .. order, '(' .. order .. '\255')
    or search('ages', '[' .. hint, '(' .. sub(hint, 1, 8) .. '\255')
    or probe(record.first)
    or search('ages', '-', '+')
end

local value = as_value(try_call('GET', key))
if value and not is_readable(value) then return redis.error_reply('UNDECODABLE 0') end
local record = value and read(value)
local number = record and record.phase == RELEASED and record.expires - record.first >= UNTIL_OUTCOME
  and (reason == '' or record.interruptions == 0) and call('HGET', NOTES, id) and locate(record)
respond(number and 1 or 0)
if not number then return reply end

local row = row_of(queue, number)
local due = bytes_of(row.at) .. number
local blocked = blocked_entries(queue, row.order, 2)
if blocked[1] == row.order .. number and blocked[2] then make_due(queue, row.order) end
if call('ZREM', queue .. 'delayed:' .. shard_of(row.order), due) == 0 then unlist(queue, number) end
if reason == '' then
  call('ZREM', queue .. 'ages', due)
  call('HDEL', queue .. 'rows', number)
  row.at, row.history = now + duration, ''
  record.deadline, record.tail = row.at, enlist(queue, next_number(queue), row)
else
  leave(queue, number, row)
  delete(queue, number, row)
  record.phase, record.deadline, record.expires, record.tail = FAILED, now, now + duration, reason
  record.flags = CANCELLED_WHILE_WAITING
end
write(key, record)
return reply
