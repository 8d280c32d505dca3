-- For a verb that does its commonest case in short. Most runs have no other, and don't pay for making the functions of the rest.
local decide_one

local function slow_path(key, value, argument, index)
  decide_one = decide_one or rules()
  return decide_one(key, value, argument, index)
end

-- Arguments that begin with the same terms come without them. Behind all come, for each stretch of such, its end and its terms.
local function each_segment(on_segment)
  local last = 0
  for index = #KEYS + 1, #ARGV, 2 do
    local first = last + 1
    last = tonumber(ARGV[index])
    on_segment(first, last, ARGV[index + 1])
  end
end
