-- Works like finish.lua without checking fencing tokens, and ends the reservations of the entries that stay in the
-- queue. The other numbers are never used again.
local queue = queue_of(argument())

local function unreserve(ended)
  local all = call('HGETALL', queue .. 'reserved')
  for index = 2, #all, 2 do
    if string.find(all[index], ended, 1, true) then
      call('HSET', queue .. 'reserved', all[index - 1], (string.gsub(all[index], '........', { [ended] = '' })))
    end
  end
end

while consumed < #ARGV do
  local kind, _, _, number, delay = unpack_from('>BI4c8c8d', argument())
  finish(queue, kind, number, delay, argument(), argument())
  if kind == WAIT then unreserve(number) end
end
touch_store()
return reply
