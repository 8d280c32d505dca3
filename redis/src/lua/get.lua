each_record(1, function() return UNCHANGED end)
return reply
