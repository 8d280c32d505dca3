-- The fast path for claims. Most keys are new, and their records differ only in the argument's suffix: the token and
-- the fingerprint.
each_segment(function(first, last, prefix)
  local flags, lease, retention = unpack_from('>Bdd', prefix, 10)
  local expires = now + math.max(retention, lease)
  local head, millis = pack(SHORT_HEAD, SHORT, RUNNING, flags, now + lease, expires) .. NOW_FENCE, millis_of(expires)
  local keys, arguments, use_fast_path = KEYS, ARGV, millis and not IS_FULL and not is_behind(prefix)
  for index = first, last do
    local key, value = keys[index], nil
    if use_fast_path then
      value = try_call('SET', key, head .. arguments[index], 'NX', 'GET', 'PXAT', millis)
    else
      value = try_call('GET', key)
    end
    if use_fast_path and not value then
      reply[2], reply[replied + index] = 1, WRITTEN
    else
      slow_path(key, as_value(value), prefix .. arguments[index], index)
      use_fast_path = use_fast_path and not is_behind(prefix)
    end
  end
end)
return reply
