-- An entry's id, what is done, and the words. A note is a byte that says whether it is cancelled, and the words.
local id, noting, text = argument(), argument(), argument()
local note = call('HGET', NOTES, id)
if note and noting ~= 'read' then
  note = noting == 'cancel' and '\1' .. string.sub(note, 2) or string.sub(note, 1, 1) .. text
  call('HSET', NOTES, id, note)
  reply[2] = 1
end
respond(note)
return reply
