-- Takes entries whatever their ordering keys. See pool.lua.
local function take_blocked(max_count)
  for order in merged(queue, 'waits:', limit, { last = now }) do
    for _, member in ipairs(blocked_entries(queue, order, MAX_RUN)) do
      local number = string.sub(member, 9)
      if not left_out[number] and not emit(number, max_count) then return end
    end
  end
end

return take(function()
  local next_ready = merged(queue, 'ready:', limit + left_out_count, { admit = function(number) return not left_out[number] end })
  local ready = next_ready()
  take_blocked(ready and math.ceil(limit / 2) or limit)
  while ready and emit(ready, limit) do ready = next_ready() end
end)
