-- Adds one piece of the seventh article to a decoded cart, and returns the new total.
local function add_item(cart)
    local chosen = cart.items[7]
    chosen.count = chosen.count + 1

    local total = 0
    for _, item in ipairs(cart.items) do
        total = total + item.price * item.count
    end
    cart.total = total
    return total
end
