each_record(1, function(at) return group_in(ARGV[at]) end, settle)
return reply
