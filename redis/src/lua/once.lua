-- The end of a script that must not do its work twice. Its last key is a receipt, which is this call's alone, and its last
-- argument says for how many milliseconds the call can come again. Then it gets its first answer.
local receipt, ttl_millis = KEYS[#KEYS], ARGV[#ARGV]
local first = call('GET', receipt)
if first then
  -- A write, so that `WAITAOF` vouches for the first run.
  call('APPEND', receipt, '')
  return cmsgpack.unpack(first)
end
table.remove(KEYS)
table.remove(ARGV)
local response = run_once()
if reply[2] == 1 then call('SET', receipt, cmsgpack.pack(response), 'PX', ttl_millis) end
return response
