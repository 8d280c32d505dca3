-- For a verb that does its commonest case in short. Most runs have no other, and don't pay for making the functions of the rest.
local decide_one

local function in_full(key, value, argument, at)
  decide_one = decide_one or rules()
  return decide_one(key, value, argument, at)
end

-- Arguments that begin with the same terms come without them. Behind all come, for each stretch of such, its end and its terms.
local function each_stretch(of_stretch)
  local last = 0
  for at = #KEYS + 1, #ARGV, 2 do
    local first = last + 1
    last = tonumber(ARGV[at])
    of_stretch(first, last, ARGV[at + 1])
  end
end
