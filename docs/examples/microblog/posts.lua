-- Posts and timelines. Only the author's account has a post's text. A timeline refers to it, so deleting the account deletes the text.

local access = require("./lib/access")
local graph = require("./lib/graph")
local keys = require("./lib/keys")

local TEXT_LENGTH_MAX = 280
local PAGE_SIZE_MAX = 50
local TIMELINE_TTL_MS = 90 * 24 * 60 * 60 * 1000

-- Entries are numbered as they arrive, so a late post never lands on a page that the reader has passed.
local function add_to_timeline(reader, author, post_number)
    local entry_number = kv.incr(keys.timeline_count(reader))
    local entry = json.encode({ author = author, post_number = post_number })
    kv.put(keys.numbered(keys.timeline(reader), entry_number), entry, { ttl_ms = TIMELINE_TTL_MS })
end

--- Stores a post, and sends it to each follower.
---@procedure publish
---@key author
---@param session string
---@param text string
function publish(author, session, text)
    access.require_session(author, session)
    local length = utf8.len(text)
    if not length or length < 1 or length > TEXT_LENGTH_MAX then
        error("INVALID_ARGUMENT", `a post is 1 to {TEXT_LENGTH_MAX} characters of UTF-8`, "BAD_TEXT")
    end

    local post_number = kv.incr(keys.post_count(author))
    kv.put(keys.numbered(keys.posts(author), post_number), json.encode({ text = text, posted_at_ms = now() }))
    add_to_timeline(author, author, post_number)
    for _, reader in graph.followers(author) do
        send(reader, "posts.deliver", post_number)
    end
end

---@procedure deliver
---@on message
function deliver(reader, post_number, author)
    -- While the message was on its way, the reader may have unfollowed, or deleted the account.
    if graph.follows(reader, author) then
        add_to_timeline(reader, author, post_number)
    end
end

--- Returns a page of the timeline, the newest post first. If there are older posts, it also returns the cursor for the next page.
---@procedure timeline
---@read_only
---@reach cluster
---@key reader
---@param session string
---@param page_size integer
---@param cursor string?
---@return {posts: {handle: string, text: string, posted_at_ms: integer}[], cursor: string?}
function timeline(reader, session, page_size, cursor)
    access.require_session(reader, session)
    if page_size < 1 or page_size > PAGE_SIZE_MAX then
        error("INVALID_ARGUMENT", `a page has 1 to {PAGE_SIZE_MAX} posts, not {page_size}`, "BAD_PAGE_SIZE")
    end

    local prefix = keys.timeline(reader)
    local entries, next_key = kv.scan(prefix, { reverse = true, limit = page_size, cursor = cursor and prefix .. cursor })

    local posts = {}
    for _, pair in entries do
        local entry = json.decode(pair.value)
        local stored_profile = kv.get(keys.profile(entry.author))
        local stored_post = kv.get(keys.numbered(keys.posts(entry.author), entry.post_number))
        -- A deleted account's posts are left out, so a page may be short, or even empty, and still have a cursor.
        if stored_profile and stored_post then
            local post = json.decode(stored_post)
            post.handle = json.decode(stored_profile).handle
            table.insert(posts, post)
        end
    end
    return { posts = posts, cursor = next_key and next_key:sub(#prefix + 1) }
end
