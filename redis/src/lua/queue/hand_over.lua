-- `InOrderQueue::hand_over`. The keys and arguments are those of accept.lua, with two more arguments per key: the kind
-- and the history. It returns each key's response, and the generation of its record if that was written.
local STORED, KNOWN, FINISHED, NOT_BLOCKED, BUSY, BEHIND_ANOTHER = 0, 1, 2, 3, 4, 5
local is_stopped = {}

local function decide(key, request, queue, id, order, kind)
  if is_stopped[order] then return BEHIND_ANOTHER end
  local value, fingerprint, is_redrive, failed_in = call('GET', key), unpack_from('>c33Bc8', request)
  local old = value and read(value)
  local is_conflict = old and not is_expired(old) and conflicts(old.fingerprint, fingerprint)
  if not is_conflict and call('HGET', NOTES, id) then return KNOWN end
  if kind == 'follower' and not blocked_until(queue, order) then return NOT_BLOCKED end
  if kind == 'placeholder' then return STORED end
  local record = accepted(old, fingerprint, is_redrive == 1, failed_in)
  if record then return STORED, record end
  return (is_conflict or old.phase >= COMPLETED) and FINISHED or BUSY
end

for index = 3, #KEYS do
  local request, name, head, body, kind, history = argument(), argument(), argument(), argument(), argument(), argument()
  local id, order = unpack_from('>c16c8', head)
  local response, record = decide(KEYS[index], request, queue_of(name), id, order, kind)
  is_stopped[order] = response >= NOT_BLOCKED
  if response == STORED then
    -- Nothing has been written yet, because a full server refuses the first entry.
    if IS_FULL then return redis.error_reply('OOM no room') end
    local queue, number, row = new_row(name, head, body)
    block(queue, number, order, row.at)
    row.at, row.has_note, row.history = now, 1, history
    put_row(queue, number, row)
    count_in(queue, row, 1)
    call('HSET', NOTES, id, '\0')
    call('ZADD', queue .. 'ages', 0, bytes_of(now) .. number)
    if record then write(KEYS[index], record) end
  elseif response <= FINISHED then
    -- What was read must be durable before the message is settled.
    touch_store()
  end
  respond(response)
  respond(record and record.generation or '')
end
return reply
