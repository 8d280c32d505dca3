-- The fast path for writes: the completion of a key by its first claim.
local FIRST_RUN = SHORT * 256 + RUNNING
-- The header of a completed record, by the length of the claimed record.
local DONE = {
  [SHORT_LEN] = string.char(SHORT, COMPLETED, 0),
  [SHORT_LEN + FINGERPRINT_LEN] = string.char(SHORT, COMPLETED, HAS_FINGERPRINT),
}
local values, written = call('MGET', unpack(KEYS)), {}

-- For such a completion, the argument's suffix is also the rest of the record: the fencing token, the token and the
-- result.
each_segment(function(first, last, prefix)
  local transition, is_first, retention = unpack_from('>BBd', prefix, 10)
  local millis = transition == COMPLETE and is_first == 1 and millis_of(now + retention)
  local times = millis and pack('>dd', now, now + retention)
  local keys, arguments = KEYS, ARGV
  for index = first, last do
    local key, suffix, new = keys[index], arguments[index], nil
    local value = written[key] or values[index]
    local head = millis and value and DONE[#value]
    if head and not (stopped and is_behind(prefix)) then
      local form, _, _, expires, owner = unpack_from('>HBddc24', value)
      if form == FIRST_RUN and now < expires and owner == sub(suffix, 1, 24) then
        new = #value == SHORT_LEN and head .. times .. suffix or head .. times .. suffix .. sub(value, SHORT_LEN + 1)
        call('SET', key, new, 'PXAT', millis)
        reply[2], reply[replied + index] = 1, COMPLETED_ON_FAST_PATH
      end
    end
    written[key] = new or slow_path(key, value, prefix .. suffix, index) or value
  end
end)
return reply
