-- The keys of a script for steps are the log that steps.rs describes, the record, and the index if the store has one.
local LOG, RECORD, INDEX = KEYS[1], KEYS[2], KEYS[3]

-- Compares big-endian numbers of equal length. The operator `<` on strings would use the server's locale.
local function is_less(one, other)
  for index = 1, #one do
    local difference = string.byte(one, index) - string.byte(other, index)
    if difference ~= 0 then return difference < 0 end
  end
  return false
end

-- Rewrites the log with only the latest entry of each step, and without the steps that `is_removed` selects.
local function compact(is_removed)
  local log, at, latest, names, entries = call('GET', LOG) or '', 1, {}, {}, {}
  while at <= #log do
    local _, version, name, length, value_at = unpack_from('>dc12I4c0I4', log, at)
    if not latest[name] then names[#names + 1] = name end
    if not latest[name] or is_less(latest[name].version, version) then
      latest[name] = { version = version, first = at, last = value_at + length - 1 }
    end
    at = value_at + length
  end
  for _, name in ipairs(names) do
    local step = latest[name]
    if not is_removed(name, string.sub(step.version, 1, 8)) then entries[#entries + 1] = string.sub(log, step.first, step.last) end
  end
  if #log > 0 then reply[2] = 1 end
  if #entries > 0 then return call('SET', LOG, table.concat(entries)) end
  call('DEL', LOG)
  if INDEX then call('ZREM', INDEX, RECORD) end
end
