-- Reads or updates the note of an accepted entry. The arguments are the entry's ID, the action and the text.
-- A stored note is one byte for whether the entry is cancelled, followed by the text.
local id, noting, text = argument(), argument(), argument()
local note = call('HGET', NOTES, id)
if note and noting ~= 'read' then
  note = noting == 'cancel' and '\1' .. string.sub(note, 2) or string.sub(note, 1, 1) .. text
  call('HSET', NOTES, id, note)
  reply[2] = 1
end
respond(note)
return reply
