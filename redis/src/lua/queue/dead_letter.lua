local queue, number, row = new_row(argument(), argument(), argument())
row.at = now
put_dead(queue, number, row, argument(), argument())
return reply
