-- Stores a dead letter that was never in the queue. The arguments are an entry, the reason and the history.
local queue, number, row = new_row(argument(), argument(), argument())
row.at = now
put_dead(queue, number, row, argument(), argument())
return reply
