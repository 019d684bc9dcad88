-- LightCloud's `incr`, as a script for Tokyo Tyrant. README.md uses it. It needs no lock, because each call is a transaction.

function incr(key, amount)
    local sum = (tonumber(_get(key)) or 0) + tonumber(amount)
    _put(key, sum)
    return sum
end
