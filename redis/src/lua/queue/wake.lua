-- Makes blocked keys due. The arguments are the queue, and then either `soonest`, the earliest due time and a limit, or
-- `failed`, `keys` or `prioritize` and the concatenated keys. It returns how many it woke, and the due time
-- at which to continue, or 0.
local MAX_LEFT_OUT = 10000
local queue, mode = queue_of(argument()), argument()
local orders, woken, resume = {}, 0, 0

local function may_wake(order)
  return mode == 'keys' or not is_postponed(row_of(queue, string.sub(blocked_entries(queue, order, 1)[1], 9)))
end

if mode == 'soonest' then
  local earliest, limit, left_out = math.max(tonumber(argument()), now + 1), tonumber(argument()), 0
  for order, due in merged(queue, 'waits:', limit, { first = earliest }) do
    if may_wake(order) then orders[#orders + 1] = order else left_out = left_out + 1 end
    if #orders == limit then resume = due end
    if #orders == limit or left_out == MAX_LEFT_OUT then break end
  end
  for _, order in ipairs(orders) do make_due(queue, order) end
  woken = #orders
elseif mode == 'prioritize' then
  -- This score is between those of backlogs and those of other retries.
  local score = math.floor(now / 8 * 7)
  for order in string.gmatch(argument(), '........') do
    local due = blocked_until(queue, order) or 0
    if due > score and due <= now then call('ZADD', queue .. 'waits:' .. shard_of(order), digits(score), order) end
  end
else
  for order in string.gmatch(argument(), '........') do
    if (blocked_until(queue, order) or now) > now and may_wake(order) then
      make_due(queue, order)
      woken = woken + 1
    end
  end
end
if woken > 0 then reply[2] = 1 end
respond(woken)
respond(resume)
return reply
