for _, name in ipairs(call('SMEMBERS', QUEUES)) do
  local queue = queue_of(name)
  if call('HGET', queue .. 'counts', 'waiting') or first_of(queue .. 'dead') then
    answer(name)
    answer_counts(queue)
  end
end
return reply
