-- One of Tarantool's three nodes. Usage: tarantool tarantool_node.lua PORT LEADERS_PORT ACKNOWLEDGEMENTS_PORT CART_FILES CARTS
--
-- A call must be answered only after two nodes have fsynced it. Tarantool's synchronous spaces do that, but those of version 2.6 stall under
-- load. So each replica tells the leader what it has written, and the leader's functions wait for that. This spares Tarantool the records
-- with which it would confirm each transaction.

local ffi = require('ffi')
local fiber = require('fiber')
local json = require('json')
local socket = require('socket')

local HOST = '127.0.0.1'
local port = tonumber(arg[1])
local leaders_port = tonumber(arg[2])
local acknowledgements_port = tonumber(arg[3])
local cart_files = arg[4]
local cart_count = tonumber(arg[5])

local function read_cart_file(name)
    return assert(io.open(cart_files .. '/' .. name)):read('*a')
end

local add_item = assert(loadstring(read_cart_file('add_item.lua') .. 'return add_item'))()

local function announce_ready()
    io.open('ready', 'w'):close()
end

local function disable_nagle(link)
    local IPPROTO_TCP = 6
    local TCP_NODELAY = 1
    local on = ffi.new('int[1]', 1)
    assert(ffi.C.setsockopt(link:fd(), IPPROTO_TCP, TCP_NODELAY, on, ffi.sizeof(on)) == 0)
end

-- `box.info.signature` counts the rows that a node has fsynced. Only the leader creates rows, so the number means the same on all nodes.
local function run_replica()
    local link = assert(socket.tcp_connect(HOST, acknowledgements_port))
    disable_nagle(link)

    local committed = fiber.cond()
    local function signal()
        committed:signal()
    end
    for _, space in ipairs({box.space.numbers, box.space.carts}) do
        space:on_replace(function()
            box.on_commit(signal)
        end)
    end
    announce_ready()

    local reported = 0
    while true do
        local durable = box.info.signature
        if durable > reported then
            reported = durable
            link:write(durable .. '\n')
        else
            committed:wait()
        end
    end
end

-- A cart is JSON text. As a map in Tarantool's own format, it costs as much on its way to Lua and back.
local function store_carts()
    local carts = box.schema.space.create('carts')
    carts:create_index('key', {parts = {1, 'string'}})

    local cart = read_cart_file('cart.json')
    box.begin()
    for index = 0, cart_count - 1 do
        carts:insert({string.format('bench/cart/%012d', index), cart})
    end
    box.commit()
    return carts
end

local function run_leader()
    box.schema.user.grant('guest', 'super')
    local numbers = box.schema.space.create('numbers')
    numbers:create_index('key', {parts = {1, 'string'}})
    local carts = store_carts()

    local replicated = 0
    local progressed = fiber.cond()
    socket.tcp_server(HOST, acknowledgements_port, function(link)
        while true do
            local durable = tonumber(link:read('\n'))
            if durable == nil then
                return
            end
            if durable > replicated then
                replicated = durable
                progressed:broadcast()
            end
        end
    end)

    local function commit_on_quorum()
        box.commit()
        local written = box.info.signature
        while replicated < written do
            progressed:wait()
        end
    end

    local function add(key, amount)
        local row = numbers:get(key)
        local sum = (row and row[2] or 0) + amount
        numbers:replace({key, sum})
        return sum
    end

    -- These do what the procedures of `cirrus bench kv` do.
    function _G.incr(key, amount)
        box.begin()
        local sum = add(key, amount)
        add('{' .. key .. '}/total', amount)
        commit_on_quorum()
        return sum
    end

    function _G.transfer(from, to, amount)
        box.begin()
        add(from, -amount)
        add(to, amount)
        commit_on_quorum()
        return 1
    end

    function _G.add_to_cart(key)
        box.begin()
        local cart = json.decode(carts:get(key)[2])
        local total = add_item(cart)
        carts:replace({key, json.encode(cart)})
        commit_on_quorum()
        return total
    end

    announce_ready()
end

local is_leader = port == leaders_port
box.cfg({
    listen = HOST .. ':' .. port,
    replication = not is_leader and HOST .. ':' .. leaders_port or nil,
    read_only = not is_leader,
    wal_mode = 'fsync',
    readahead = 1024 * 1024,
    log_level = 4,
})
if is_leader then
    run_leader()
else
    run_replica()
end
