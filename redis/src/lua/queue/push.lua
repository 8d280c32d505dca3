-- Adds entries to their queues. Each entry takes three arguments.
while consumed < #ARGV do push(argument(), argument(), argument()) end
return reply
