each_record(1, function() return KEPT end)
return reply
