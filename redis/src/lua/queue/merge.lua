-- Returns an iterator that merges one list of all shards, oldest first, and yields each member and its rank. The list
-- `waits` is ranked by score, and the others by their first eight bytes. No list may change while it is read.
--
-- Each option may be left out. `first` is the lowest score, and `last` is the highest rank. `admit(member, shard)`
-- returns whether to yield a member, and whether to stop reading its shard instead.
local function merged(queue, list, expected_count, options)
  local cursors, has_scores, last, admit = {}, list == 'waits:', options.last or math.huge, options.admit
  local page_len = math.ceil(expected_count / SHARDS) + 1
  local function next_page(cursor)
    -- Pages grow, because many members may be passed over.
    local key, from, len = queue .. list .. cursor.shard, cursor.offset, math.max(page_len, math.floor(cursor.offset / 2))
    cursor.offset = from + len
    if not has_scores then return call('ZRANGE', key, from, from + len - 1) end
    return call('ZRANGE', key, digits(options.first or 0), '+inf', 'BYSCORE', 'LIMIT', from, len, 'WITHSCORES')
  end
  local function advance(cursor)
    local page, index = cursor.page, cursor.index
    cursor.rank = nil
    repeat
      index = index + (has_scores and 2 or 1)
      if not page[index] then page, index = next_page(cursor), 1 end
      local is_admitted, has_ended = true, not page[index]
      if admit and not has_ended then is_admitted, has_ended = admit(page[index], cursor.shard) end
      if has_ended then return end
    until is_admitted
    cursor.page, cursor.index = page, index
    cursor.rank = has_scores and tonumber(page[index + 1]) or unpack_from('>d', page[index])
  end
  for shard = 0, SHARDS - 1 do
    local cursor = { shard = shard, page = {}, index = 0, offset = 0 }
    advance(cursor)
    cursors[#cursors + 1] = cursor
  end
  return function()
    local oldest
    for _, cursor in ipairs(cursors) do
      if cursor.rank and cursor.rank <= last and (not oldest or cursor.rank < oldest.rank) then oldest = cursor end
    end
    if not oldest then return nil end
    local member, rank = oldest.page[oldest.index], oldest.rank
    advance(oldest)
    return member, rank
  end
end
