-- Applies writes together with their queue changes. One argument per key comes first. Then, for each key, come the
-- queue and number of its finished entry, the number of entries that it sends, and those entries.
local attached = {}
consumed = #KEYS - 2
for index = 1, #KEYS - 2 do
  attached[index] = consumed
  consumed = consumed + 3 + 3 * ARGV[consumed + 3]
end

each_record(3, function(key, value, request, index)
  local status, new, group_continues = settle(key, value, request)
  if new then
    consumed = attached[index]
    local name, number = argument(), argument()
    for _ = 1, tonumber(argument()) do push(argument(), argument(), argument()) end
    if name ~= '' then done(queue_of(name), number) end
  end
  return status, new, group_continues
end)
return reply
