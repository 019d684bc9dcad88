-- Who follows whom. A follow is two keys, one in each account, which always change in the same transaction.

local keys = require("./keys")

local graph = {}

-- The limit for an account's followers, and for the accounts that it follows. With it, one call can send a post to all followers,
-- or remove all follows, well within its processor time. It must not exceed 1,000, the largest page of kv.scan.
local FOLLOWS_MAX = 500

local function list(prefix)
    local accounts = {}
    for _, pair in (kv.scan(prefix, { limit = FOLLOWS_MAX })) do
        table.insert(accounts, pair.key:sub(#prefix + 1))
    end
    return accounts
end

function graph.followers(account)
    return list(keys.followers(account))
end

function graph.following(account)
    return list(keys.following(account))
end

function graph.follows(reader, author)
    return kv.get(keys.following(reader) .. author) ~= nil
end

function graph.link(reader, author)
    if graph.follows(reader, author) then
        return
    end
    if kv.count(keys.following(reader)) >= FOLLOWS_MAX then
        error("RESOURCE_EXHAUSTED", `you already follow {FOLLOWS_MAX} accounts`, "TOO_MANY_FOLLOWS")
    end
    if kv.count(keys.followers(author)) >= FOLLOWS_MAX then
        error("RESOURCE_EXHAUSTED", `this account already has {FOLLOWS_MAX} followers`, "TOO_MANY_FOLLOWERS")
    end

    kv.put(keys.following(reader) .. author, "")
    kv.put(keys.followers(author) .. reader, "")
end

function graph.unlink(reader, author)
    kv.delete(keys.following(reader) .. author)
    kv.delete(keys.followers(author) .. reader)
end

return graph
