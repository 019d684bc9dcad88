-- The worker's end of the queue of webhooks. The key of each call is app-webhooks.

local FIRST_RETRY_MS = 10 * 1000 -- longer than the worker's timeout
local RETRY_MS_MAX = 60 * 60 * 1000

--- Returns some webhooks that are due, and schedules their next attempt, in case this one fails.
---@procedure claim
---@key queue
function claim(_queue)
    local due = sql.query("webhooks", "SELECT id, body, attempts FROM queue WHERE due_at_ms <= ? ORDER BY due_at_ms LIMIT 10", now())
    for _, webhook in due do
        local pause_ms = math.min(FIRST_RETRY_MS * 2 ^ webhook.attempts, RETRY_MS_MAX)
        sql.exec("webhooks", "UPDATE queue SET attempts = attempts + 1, due_at_ms = ? WHERE id = ?", now() + pause_ms, webhook.id)
    end
    return due
end

--- Deletes a webhook that its receiver has accepted.
---@procedure acknowledge
---@key queue
---@param id string
function acknowledge(_queue, id)
    return sql.exec("webhooks", "DELETE FROM queue WHERE id = ?", id).affected_rows == 1
end
