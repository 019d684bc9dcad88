-- Messages from one shard to another, for changes that involve several shards. `cirrus proc upload --shipped outbox` uploads this
-- library.
--
-- A call can only change keys of its own shard. To change another shard as well, a procedure sends a message in the same
-- transaction as its own changes, so that either both are stored or neither is. You write the program that delivers the messages:
-- it finds them by their prefix, calls the procedure that each one names, and then deletes the message. If the program stops
-- before it has deleted a message, the message is delivered again. The receiver therefore calls `first`, to apply each message
-- only once.
--
--   outbox:{TAG}:ID     a message, as JSON: to, procedure, value
--   inbox:{TAG}:ID      marks a message that the receiver has applied; expires after a week

local KEEP_MS = 7 * 24 * 3600 * 1000

local outbox = {}

-- Returns the part of the key that determines its shard.
local function tag(key)
    local open = string.find(key, "{", 1, true)
    local close = open and string.find(key, "}", open + 1, true)
    if close and close > open + 1 then
        return string.sub(key, open + 1, close - 1)
    end
    if string.find(key, "}", 1, true) then
        error("INVALID_ARGUMENT", "a key with } needs a hash tag before it, as in {ada}.x}", "KEY_UNSUITABLE")
    end
    return key
end

--- Sends a message to the shard of another key.
---@procedure send
---@param to string
---@param procedure string
---@param value any?
---@return string the message's id
function outbox.send(key, to, procedure, value)
    if type(to) ~= "string" or to == "" then
        error("INVALID_ARGUMENT", "to must be the key whose shard gets the message")
    end
    if type(procedure) ~= "string" or not string.find(procedure, "^[%w_@-]+%.[%w_]+$") then
        error("INVALID_ARGUMENT", "procedure must be LIBRARY.FUNCTION, got " .. string.sub(tostring(procedure), 1, 80))
    end
    -- IDs begin with the time, so that messages are delivered roughly in the order in which they were sent.
    local id = string.format("%015d-%s", now(), uuid())
    kv.put("outbox:{" .. tag(key) .. "}:" .. id, json.encode({ to = to, procedure = procedure, value = value }))
    return id
end

--- Returns whether this message is being delivered for the first time. The receiver calls this before it applies the message.
---@procedure first
---@param id string
---@return boolean
function outbox.first(key, id)
    return kv.put("inbox:{" .. tag(key) .. "}:" .. id, "", { if_absent = true, ttl_ms = KEEP_MS })
end

return outbox
