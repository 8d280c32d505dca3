-- The end of a script that is not idempotent by itself. The last key is a receipt that is unique to this call, and
-- the last argument is the number of milliseconds for which the call may be retried. A retry gets the first response.
local receipt, ttl_millis = KEYS[#KEYS], ARGV[#ARGV]
local first = call('GET', receipt)
if first then
  -- An empty write, so that `WAITAOF` also covers the first run.
  call('APPEND', receipt, '')
  return cmsgpack.unpack(first)
end
table.remove(KEYS)
table.remove(ARGV)
local response = run_once()
if reply[2] == 1 then call('SET', receipt, cmsgpack.pack(response), 'PX', ttl_millis) end
return response
