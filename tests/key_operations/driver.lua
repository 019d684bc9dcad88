-- Runs one row of table.json.

local HOUR_MS = 3600000

local operations = {}

local function map(list, convert)
    local results = json.decode("[]")
    for index, element in ipairs(list) do
        results[index] = convert(element)
    end
    return results
end

local function apply(row)
    return operations[row["do"]](row)
end

local function written(row, applied, previous)
    if row.if_version and not applied then
        return { error = "CONDITION_FAILED" }
    elseif row.return_previous then
        return previous
    end
    return applied
end

function operations.get(row)
    return kv.get(row.key)
end

function operations.hours_left(row)
    local left_ms = kv.ttl(row.key)
    return left_ms >= 0 and math.round(left_ms / HOUR_MS) or nil
end

function operations.get_many(row)
    local values = kv.get_many(row.keys)
    return map(row.keys, function(key) return values[key] or json.null end)
end

function operations.put(row)
    local options = { ttl_ms = row.ttl_ms, keep_ttl = row.keep_ttl, if_version = row.if_version, return_previous = row.return_previous }
    return written(row, kv.put(row.key, row.value, options))
end

function operations.delete(row)
    return written(row, kv.delete(row.key, { return_previous = row.return_previous }))
end

function operations.increment(row)
    return kv.incr(row.key, row.by)
end

function operations.expire(row)
    return written(row, kv.expire(row.key, row.ttl_ms, { if_version = row.if_version }))
end

function operations.persist(row)
    return written(row, kv.persist(row.key, { if_version = row.if_version }))
end

function operations.scan(row)
    local options = { stop = row["end"], limit = row.limit, reverse = row.reverse, cursor = row.cursor }
    local found, cursor = kv.scan(row.prefix or row.start, options)
    return { values = map(found, function(pair) return pair.value end), cursor = cursor or json.null }
end

function operations.count(row)
    return kv.count(row.prefix or row.start, { stop = row["end"] })
end

function operations.delete_range(row)
    local deleted, cursor = kv.delete_range(row.prefix or row.start, { stop = row["end"], all = row.all })
    assert(cursor == nil, "keys remain")
    return deleted
end

function operations.batch(row)
    return map(row.writes, apply)
end

function operations.transact(row)
    local succeeded = tonumber(kv.get(row.key) or 0) >= row.at_least
    return { succeeded = succeeded, results = map(succeeded and row.success or row.failure, apply) }
end

function run(_key, row)
    return apply(json.decode(row))
end
