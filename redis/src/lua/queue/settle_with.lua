-- Behind the argument of each key comes, for each: the queue and number of the entry that is done, how many it has sent, and these.
local attached = {}
taken = #KEYS - 2
for at = 1, #KEYS - 2 do
  attached[at] = taken
  taken = taken + 3 + 3 * ARGV[taken + 3]
end

each_record(3, function(key, value, asked, at)
  local status, new, goes_on = settle(key, value, asked)
  if new then
    taken = attached[at]
    local name, number = argument(), argument()
    for _ = 1, tonumber(argument()) do push(argument(), argument(), argument()) end
    if name ~= '' then done(queue_of(name), number) end
  end
  return status, new, goes_on
end)
return reply
