//! FUNCTION and FCALL. A database's libraries are in a hash, so they are replicated, backed up and
//! erased like its keys.
//!
//! | field | value |
//! | --- | --- |
//! | `library:` + its name | its source |
//! | `function:` + its name in lower case | the field of its library |

use bytes::Bytes;
use cirrus_redis_commands::arguments::{Words, flush_mode, is, shown};
use cirrus_redis_commands::{Context, Error, Reply, Result, fail, names, pattern, table};

use crate::machine::{Machine, shebang};

const LIBRARY: &[u8] = b"library:";

fn function_field(name: &[u8]) -> Bytes {
    names::stored(b"function:", &name.to_ascii_lowercase())
}

/// Runs a command on the hash.
fn stored(cx: &mut Context<'_, '_>, command: &'static str, arguments: &[Bytes]) -> Result<Reply> {
    let words = [
        &[command.into(), cx.reserved_key(names::FUNCTIONS)],
        arguments,
    ]
    .concat();
    let spec = table::find(&words)?;
    let prefix = std::mem::take(&mut cx.prefix);
    let outcome = cx.call(spec, &words);
    cx.prefix = prefix;
    outcome
}

fn field(cx: &mut Context<'_, '_>, name: Bytes) -> Result<Option<Bytes>> {
    Ok(stored(cx, "hget", &[name])?.word())
}

fn fields(cx: &mut Context<'_, '_>) -> Result<Vec<(Bytes, Bytes)>> {
    Ok(stored(cx, "hgetall", &[])?
        .elements()
        .chunks(2)
        .filter_map(|pair| pair[0].word().zip(pair[1].word()))
        .collect())
}

/// Also returns whether the function may write.
pub(crate) fn find(
    machine: &mut Machine,
    cx: &mut Context<'_, '_>,
    name: &[u8],
) -> Result<(mlua::Function, Option<bool>)> {
    let missing = || Error::new("Function not found");
    let library = field(cx, function_field(name))?.ok_or_else(missing)?;
    let source = field(cx, library)?.ok_or_else(missing)?;
    let function = machine
        .register(cx, &source)?
        .into_iter()
        .find(|function| is(name, &function.name))
        .ok_or_else(missing)?;
    Ok((
        function.callback,
        Some(!function.flags.iter().any(|flag| flag == "no-writes")),
    ))
}

fn library_name(source: &[u8]) -> Result<String> {
    let Some((engine, options)) = shebang(source) else {
        return fail("Missing library metadata");
    };
    if let Some(unknown) = options.iter().find(|option| !option.starts_with("name=")) {
        return fail(format!("Invalid metadata value given: {unknown}"));
    }
    match &Vec::from_iter(
        options
            .iter()
            .map(|option| option["name=".len()..].trim_matches('"')),
    )[..]
    {
        [] => fail("Library name was not given"),
        [_, _, ..] => fail("Invalid metadata value, name argument was given multiple times"),
        [_] if !engine.eq_ignore_ascii_case("lua") => fail(format!("Engine '{engine}' not found")),
        [name]
            if !name.is_empty()
                && name
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') =>
        {
            Ok((*name).to_owned())
        }
        [_] => fail(
            "Library names can only contain letters, numbers, or underscores(_) and must be at \
             least one character long",
        ),
    }
}

pub(crate) fn load(
    machine: &mut Machine,
    cx: &mut Context<'_, '_>,
    words: &[Bytes],
) -> Result<Reply> {
    let (source, options) = words.split_last().ok_or(Error::SYNTAX)?;
    if let Some(unknown) = options.iter().find(|option| !is(option, "replace")) {
        return fail(format!("Unknown option given: {}", shown(unknown)));
    }
    let name = library_name(source)?;
    let library = names::stored(LIBRARY, name.as_bytes());
    let exists = field(cx, library.clone())?.is_some();
    let mut new = vec![library.clone(), source.clone()];
    // The clients of a Redis Cluster send this to every master, but all masters share the
    // libraries.
    let is_repeated = cx.prefix.is_empty() && field(cx, library.clone())?.as_ref() == Some(source);
    if exists && options.is_empty() && !is_repeated {
        return fail(format!("Library '{name}' already exists"));
    }
    for function in machine.register(cx, source)? {
        let own = function_field(function.name.as_bytes());
        if field(cx, own.clone())?.is_some_and(|other| other != library) {
            return fail(format!("Function {} already exists", function.name));
        }
        new.extend([own, library.clone()]);
    }
    if exists {
        delete(cx, name.as_bytes())?;
    }
    stored(cx, "hset", &new).map(|_| name.into())
}

pub(crate) fn delete(cx: &mut Context<'_, '_>, name: &[u8]) -> Result<Reply> {
    let library = names::stored(LIBRARY, name);
    let own = Vec::from_iter(
        fields(cx)?
            .into_iter()
            .filter_map(|(field, value)| (field == library || value == library).then_some(field)),
    );
    match (own.is_empty(), cx.prefix.is_empty()) {
        (false, _) => stored(cx, "hdel", &own).map(|_| Reply::OK),
        // Another master of the Redis Cluster has had the same command.
        (true, true) => Ok(Reply::OK),
        (true, false) => fail("Library not found"),
    }
}

pub(crate) fn flush(cx: &mut Context<'_, '_>, options: &[Bytes]) -> Result<Reply> {
    flush_mode(options).or_else(|_| fail("FUNCTION FLUSH only supports SYNC|ASYNC option"))?;
    stored(cx, "del", &[]).map(|_| Reply::OK)
}

pub(crate) fn list(
    machine: &mut Machine,
    cx: &mut Context<'_, '_>,
    options: &[Bytes],
) -> Result<Reply> {
    let mut words = Words(options);
    let mut with_code = false;
    let mut wanted = &b"*"[..];
    let mut libraries = Vec::new();
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "withcode" => with_code = true,
            "libraryname" => {
                wanted = words
                    .value()
                    .or_else(|_| fail("library name argument was not given"))?
            }
            _ => return fail(format!("Unknown argument {keyword}")),
        }
    }
    for (field, source) in fields(cx)? {
        cx.spend(pattern::cost(wanted, &field))?;
        let Some(name) = field
            .strip_prefix(LIBRARY)
            .filter(|name| pattern::matches(wanted, name))
        else {
            continue;
        };
        let functions = machine.register(cx, &source)?.into_iter().map(|function| {
            let flags = Reply::Set(
                function
                    .flags
                    .into_iter()
                    .map(|flag| Reply::Status(flag.into()))
                    .collect(),
            );
            Reply::record(vec![
                ("name", function.name.into()),
                ("description", function.description.into()),
                ("flags", flags),
            ])
        });
        let mut library = vec![
            ("library_name", field.slice_ref(name).into()),
            ("engine", "LUA".into()),
            ("functions", Reply::array(functions)),
        ];
        library.extend(with_code.then(|| ("library_code", source.into())));
        libraries.push(Reply::record(library));
    }
    Ok(Reply::Array(libraries))
}
