each_record(1, function() return 0 end, function() return KEPT end)
return reply
