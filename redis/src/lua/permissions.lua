#!lua flags=no-writes,allow-oom,allow-stale
-- Returns the commands in ARGV[2..] that this user may not run on the key ARGV[1]. They are checked in advance,
-- because a script that is denied a command halfway is not rolled back.
local missing = {}
for index = 2, #ARGV do
  local words = {}
  for word in string.gmatch(ARGV[index], '[^ |]+') do words[#words + 1] = word == 'key' and ARGV[1] or word end
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(words))
  if not (is_known and is_allowed) then missing[#missing + 1] = string.match(ARGV[index], '%S+') end
end
return missing
