-- A bank: each user has a table of bookings, and a key with the balance. The tour in README.md uses it.
--
--   cirrus proc upload docs/examples/bank.lua
--   cirrus call bank.deposit --key ada 100

-- Books an amount, and returns the new balance. The table and the key change together, or not at all.
function deposit(user, amount)
    sql.exec("account", "CREATE TABLE IF NOT EXISTS bookings (amount INTEGER)")
    sql.exec("account", "INSERT INTO bookings VALUES (?)", amount)
    return kv.incr("{" .. user .. "}.balance", amount)
end
