-- Returns the record of each key without changing it.
each_record(1, function() return UNCHANGED end)
return reply
