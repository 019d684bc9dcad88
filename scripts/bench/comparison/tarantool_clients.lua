-- Calls the functions of tarantool_node.lua through Tarantool's own client, and prints the result as JSON. A failed call ends the run.
-- Usage: tarantool tarantool_clients.lua PORT call|transfer|cart CLIENTS KEYS WARMUP_SECONDS SECONDS

local clock = require('clock')
local fiber = require('fiber')
local json = require('json')
local net_box = require('net.box')

local port = arg[1]
local work = arg[2]
local clients = tonumber(arg[3])
local keys = tonumber(arg[4])
local warmup_seconds = tonumber(arg[5])
local seconds = tonumber(arg[6])

local OPTIONS = {timeout = 10}

local function key(prefix, index)
    return string.format('%s%012d', prefix, index % keys)
end

local requests = {}

function requests.call(connection)
    local sum = connection:call('incr', {key('bench/number/', math.random(keys)), 1}, OPTIONS)
    assert(sum >= 1)
end

function requests.transfer(connection)
    local payer = math.random(keys)
    local payee = payer + math.random(keys - 1)
    connection:call('transfer', {key('bench/account/', payer), key('bench/account/', payee), 1}, OPTIONS)
end

function requests.cart(connection)
    local total = connection:call('add_to_cart', {key('bench/cart/', math.random(keys))}, OPTIONS)
    assert(total > 0)
end

local send = requests[work]
local starts_at = clock.monotonic() + warmup_seconds
local ends_at = starts_at + seconds
local latencies_us = {}

local function run_client()
    local connection = net_box.connect('127.0.0.1:' .. port)
    local began = clock.monotonic()
    while began < ends_at do
        send(connection)
        local ended = clock.monotonic()
        if starts_at <= ended and ended < ends_at then
            table.insert(latencies_us, (ended - began) * 1e6)
        end
        began = ended
    end
end

local fibers = {}
for number = 1, clients do
    fibers[number] = fiber.new(run_client)
    fibers[number]:set_joinable(true)
end
for _, client in ipairs(fibers) do
    assert(client:join())
end

table.sort(latencies_us)
print(json.encode({
    rate = #latencies_us / seconds,
    p50_us = latencies_us[math.ceil(#latencies_us * 0.5)],
    p99_us = latencies_us[math.ceil(#latencies_us * 0.99)],
}))
io.stdout:flush()
os.exit(0)
