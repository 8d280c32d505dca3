-- Support for scripts with a fast path. Most runs never leave the fast path, so the functions of the slow path are
-- only created on first use.
local decide_one

local function slow_path(key, value, argument, index)
  decide_one = decide_one or rules()
  return decide_one(key, value, argument, index)
end

-- Iterates over the segments, which are runs of adjacent arguments with the same prefix. The arguments arrive without
-- their prefix, and are followed by each segment's last index and prefix.
local function each_segment(on_segment)
  local last = 0
  for index = #KEYS + 1, #ARGV, 2 do
    local first = last + 1
    last = tonumber(ARGV[index])
    on_segment(first, last, ARGV[index + 1])
  end
end
