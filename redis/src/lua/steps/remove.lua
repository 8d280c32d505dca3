-- Removes the steps up to the fencing token ARGV[1]: all of them, or only the one named ARGV[2].
compact(function(name, fence) return name == (ARGV[2] or name) and not is_less(ARGV[1], fence) end)
return reply
