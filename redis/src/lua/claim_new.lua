-- Most keys are new, and their records differ only in the rest of their arguments: token and fingerprint.
each_stretch(function(first, last, terms)
  local flags, lease, retention = unpack_from('>Bdd', terms, 10)
  local expires = now + math.max(retention, lease)
  local head, millis = pack(SHORT_HEAD, SHORT, RUNS, flags, now + lease, expires) .. NOW_FENCE, millis_of(expires)
  local keys, arguments, in_short = KEYS, ARGV, millis and not IS_FULL and not is_behind(terms)
  for at = first, last do
    local key, value = keys[at], nil
    if in_short then
      value = try_call('SET', key, head .. arguments[at], 'NX', 'GET', 'PXAT', millis)
    else
      value = try_call('GET', key)
    end
    if in_short and not value then
      reply[2], reply[replied + at] = 1, WRITTEN
    else
      in_full(key, as_value(value), terms .. arguments[at], at)
      in_short = in_short and not is_behind(terms)
    end
  end
end)
return reply
