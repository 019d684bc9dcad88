-- Lets wrk send the statement of `cirrus bench kv --op sql-update` as libSQL's drivers do: each request opens a stream, runs the statement,
-- and closes the stream. The last line of the output is the result, as JSON.

wrk.method = 'POST'
wrk.headers['Content-Type'] = 'application/json'
wrk.body = [[{"requests": [
    {"type": "execute", "stmt": {"sql": "UPDATE counters SET n = n + 1 WHERE id = 1", "args": [], "want_rows": true}},
    {"type": "close"}
]}]]

-- There is one thread. It has a Lua state of its own, from which `done` reads this variable.
wrong_answers = 0
local only_thread

function setup(thread)
    only_thread = thread
end

-- A statement that fails still gets the status 200.
function response(_, _, body)
    if not string.find(body, '"affected_row_count":1[,}]') then
        wrong_answers = wrong_answers + 1
    end
end

function done(summary, latency)
    local wrong = only_thread:get('wrong_answers')
    local unanswered = summary.errors.connect + summary.errors.read + summary.errors.write + summary.errors.timeout
    local rate = (summary.requests - wrong) / (summary.duration / 1e6)
    print(string.format('{"rate": %f, "p50_us": %d, "p99_us": %d, "errors": %d}',
        rate, latency:percentile(50), latency:percentile(99), wrong + unanswered))
end
