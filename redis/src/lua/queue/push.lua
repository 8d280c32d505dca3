while consumed < #ARGV do push(argument(), argument(), argument()) end
return reply
