-- The numbers of a release and of its schema take the places of the words in capitals.

---@procedure check
---@reach cluster
function check(user, other)
    for _, owner in { user, other } do
        local database = { dbname = "shipped", user = owner }
        sql.exec(database, "INSERT OR REPLACE INTO visits VALUES (1, ?)", now())
        local schema = sql.query(database, "SELECT n FROM edition")[1].n
        if schema ~= SCHEMA then
            error("library EDITION has met schema " .. schema)
        end
    end

    -- Only the role of the same release allows this key.
    local is_allowed, problem = pcall(kv.get, "shipped-EDITION/")
    if not is_allowed and string.find(tostring(problem), "PERMISSION_DENIED") then
        error("library EDITION has met another role")
    end
    return EDITION
end
