while taken < #ARGV do push(argument(), argument(), argument()) end
return reply
