-- A bad version of ../bank.lua, which the tour in README.md undoes. It overwrites the bookings and the balance instead of adding to them.

function deposit(user, amount)
    sql.exec("account", "UPDATE bookings SET amount = ?", amount)
    kv.put("{" .. user .. "}.balance", amount)
    return amount
end
