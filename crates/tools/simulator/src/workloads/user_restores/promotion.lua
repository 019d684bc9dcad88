-- A bad version: it sends money that it has taken from nobody, and changes no key and no database.

---@procedure give
function give(_key, text)
    local payment = json.decode(text)
    local key = "{" .. payment.payee .. "}.payment." .. payment.number
    send(key, "savings.receive", { payment = payment, due_ms = now() + payment.delay_ms })
end
