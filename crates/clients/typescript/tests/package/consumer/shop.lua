--- Takes some of an item.
---@procedure reserve
---@key item
---@key buyer
---@param wanted integer
---@param note string?
function reserve(item, buyer, wanted, note) return wanted end

---@procedure stock
---@read_only
---@param filter map
---@param ... any
---@return {size: number, note: string?}[]
function stock(item, filter, ...) return { { size = 42 } } end

---@procedure receive
---@on message
function receive() end

function undeclared() return true end
