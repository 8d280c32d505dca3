each_record(1, settle)
return reply
