-- Returns the name and counts of every queue that has waiting entries or dead letters.
for _, name in ipairs(call('SMEMBERS', QUEUES)) do
  local queue = queue_of(name)
  if call('HGET', queue .. 'counts', 'waiting') or first_of(queue .. 'dead') then
    respond(name)
    respond_with_counts(queue)
  end
end
return reply
