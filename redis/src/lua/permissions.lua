#!lua flags=no-writes,allow-oom,allow-stale
-- Checks the commands in ARGV[2..] on the key ARGV[1], and the Lua features that the other scripts use. This is done
-- in advance, because a script that fails halfway is not rolled back.
-- Returns the commands that are denied, the commands that can't be checked, and the features that are missing.
local denied, unknown, missing, may_read_time = {}, {}, {}, true
for index = 2, #ARGV do
  local name, words = string.match(ARGV[index], '%S+'), {}
  for word in string.gmatch(ARGV[index], '[^ |]+') do words[#words + 1] = word == 'key' and ARGV[1] or word end
  local is_known, is_allowed = pcall(function() return redis.acl_check_cmd(unpack(words)) end)
  if not is_known then
    unknown[#unknown + 1] = name
  elseif not is_allowed then
    denied[#denied + 1] = name
    may_read_time = may_read_time and name ~= 'time'
  end
end

local time_error = may_read_time and redis.pcall('TIME').err
if time_error and string.find(time_error, 'ACL') then
  denied[#denied + 1] = 'time'
elseif time_error then
  missing[#missing + 1] = '`TIME` (' .. time_error .. '), a known limit of ElastiCache Serverless'
end
if not pcall(function() return struct.pack end) then missing[#missing + 1] = 'the library `struct`' end
if not pcall(function() return cmsgpack.pack end) then missing[#missing + 1] = 'the library `cmsgpack`' end
return { denied, unknown, missing }
