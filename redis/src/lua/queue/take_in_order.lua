-- Takes runs of entries in the order of their keys. See pool.lua.
-- One call blocks about this many ready entries at most, and starts no blocked run once it has taken as many.
local MAX_ENTRIES = 1024

-- A key that is blocked only by its own backlog has half of its time as its score. Such keys are due for every release,
-- and have their own range of scores, so that due retries can't hide them.
local function backlog_score(at) return math.floor(at / 2) end
local LAST_BACKLOG_SCORE = math.floor(now / 4 * 3)

-- Returns the first ready entries that may run. On the way, it blocks those whose key is blocked or has several.
local function read_ready()
  local rows, first_of_key, has_blocked_keys, moves, is_moved = queue .. 'rows', {}, {}, {}, {}
  local function move(number)
    if not is_moved[number] then is_moved[number], moves[#moves + 1] = true, number end
  end
  local function admit(number, shard)
    if has_blocked_keys[shard] == nil then has_blocked_keys[shard] = call('ZCARD', queue .. 'waits:' .. shard) > 0 end
    local order = string.sub(call('HGET', rows, number), 17, 24)
    local first = first_of_key[order]
    first_of_key[order] = first or number
    if not first and not (has_blocked_keys[shard] and blocked_until(queue, order)) then return not left_out[number] end
    move(first or number)
    move(number)
    if #moves >= MAX_ENTRIES then reply[MORE] = 1 end
    return false, #moves >= MAX_ENTRIES
  end

  local candidates, ready = {}, {}
  for number in merged(queue, 'ready:', limit + left_out_count, { admit = admit }) do
    candidates[#candidates + 1] = number
    if #candidates > limit then break end
  end
  for _, number in ipairs(moves) do
    local row = row_of(queue, number)
    call('ZREM', queue .. 'ready:' .. shard_of(row.order), number)
    block(queue, number, row.order, backlog_score(math.min(row.at, now)))
  end
  for _, number in ipairs(candidates) do
    if not is_moved[number] then ready[#ready + 1] = number end
  end
  return ready
end

-- Returns an iterator over the due keys between two scores that may run, with their first entries.
local function due_keys(first, last)
  local next_key = merged(queue, 'waits:', limit, { first = first, last = last })
  return function()
    for order in next_key do
      local members = blocked_entries(queue, order, MAX_RUN)
      if not left_out[string.sub(members[1], 9)] then return { order = order, members = members } end
    end
  end
end

local function take_blocked(max_count)
  local backlogs, max_reserved = {}, #reserved + MAX_ENTRIES
  local one, other = due_keys(0, LAST_BACKLOG_SCORE), due_keys(LAST_BACKLOG_SCORE + 1, now)
  if now % 4 >= 2 then one, other = other, one end
  local function alternate()
    one, other = other, one
    return one() or other()
  end
  for key in alternate do
    local members = key.members
    local row = emit(string.sub(members[1], 9), #reserved < max_reserved and max_count or 0)
    if not row then break end
    if members[2] and not has_history(row) then
      for index = 2, #members do
        local number = string.sub(members[index], 9)
        if left_out[number] or bytes >= max_bytes then break end
        append(number)
      end
      backlogs[#backlogs + 1] = key.order
    end
  end
  -- Backlogs take turns. A retry keeps its place, so that its successors follow as soon as it succeeds.
  for _, order in ipairs(backlogs) do
    call('ZADD', queue .. 'waits:' .. shard_of(order), digits(backlog_score(now)), order)
  end
end

return take(function()
  local ready = read_ready()
  -- An odd run goes to either side by chance, so that a limit of one starves neither.
  take_blocked(ready[1] and math.floor((limit + now % 2) / 2) or limit)
  for _, number in ipairs(ready) do
    if not emit(number, limit) then return end
  end
end)
