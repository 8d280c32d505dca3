-- Returns the concatenated numbers of some dead letters. The arguments are the queue and the lowest number.
-- The limit keeps the script to a few milliseconds.
local queue, from = queue_of(argument()), argument()
respond(table.concat(call('ZRANGE', queue .. 'dead', '[' .. from, '+', 'BYLEX', 'LIMIT', 0, 8192)))
return reply
