local FIRST_RUN = SHORT * 256 + RUNS
-- How a completed record begins, by the length of its claim.
local DONE = {
  [SHORT_LEN] = string.char(SHORT, COMPLETED, 0),
  [SHORT_LEN + PRINT_LEN] = string.char(SHORT, COMPLETED, HAS_PRINT),
}
local values, written = call('MGET', unpack(KEYS)), {}

-- Most keys are completed by their first claim. The rest of the argument is then the record's: fence, token and result.
each_stretch(function(first, last, terms)
  local verb, is_first, retention = unpack_from('>BBd', terms, 10)
  local millis = verb == COMPLETE and is_first == 1 and millis_of(now + retention)
  local times = millis and pack('>dd', now, now + retention)
  local keys, arguments = KEYS, ARGV
  for at = first, last do
    local key, own, new = keys[at], arguments[at], nil
    local value = written[key] or values[at]
    local head = millis and value and DONE[#value]
    if head and not (stopped and is_behind(terms)) then
      local form, _, _, expires, owner = unpack_from('>HBddc24', value)
      if form == FIRST_RUN and now < expires and owner == sub(own, 1, 24) then
        new = #value == SHORT_LEN and head .. times .. own or head .. times .. own .. sub(value, SHORT_LEN + 1)
        call('SET', key, new, 'PXAT', millis)
        reply[2], reply[replied + at] = 1, COMPLETED_AS_ASKED
      end
    end
    written[key] = new or in_full(key, value, terms .. own, at) or value
  end
end)
return reply
