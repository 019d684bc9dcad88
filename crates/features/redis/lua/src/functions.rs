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

use crate::machine::{Callable, Machine, Registered};
use crate::shebang::Shebang;

const LIBRARY_PREFIX: &[u8] = b"library:";
const FUNCTION_PREFIX: &[u8] = b"function:";

fn library_field(name: &[u8]) -> Bytes {
    names::stored(LIBRARY_PREFIX, name)
}

fn function_field(name: &[u8]) -> Bytes {
    names::stored(FUNCTION_PREFIX, &name.to_ascii_lowercase())
}

/// Whether the command runs as in a Redis Cluster, where keys get no database prefix.
fn is_cluster(context: &Context<'_, '_>) -> bool {
    context.prefix.is_empty()
}

/// Runs a Redis command on the hash that stores the libraries. `arguments` follow its key.
fn call_on_hash(
    context: &mut Context<'_, '_>,
    command: &'static str,
    arguments: &[Bytes],
) -> Result<Reply> {
    let key = context.reserved_key(names::FUNCTIONS);
    let words = [&[command.into(), key], arguments].concat();
    let spec = table::find(&words)?;

    // The key is already in its stored form, so the command must not add the database's prefix.
    let prefix = std::mem::take(&mut context.prefix);
    let outcome = context.call(spec, &words);
    context.prefix = prefix;
    outcome
}

fn read_field(context: &mut Context<'_, '_>, field: Bytes) -> Result<Option<Bytes>> {
    let reply = call_on_hash(context, "hget", &[field])?;
    Ok(reply.word())
}

struct Entry {
    field: Bytes,
    value: Bytes,
}

fn read_entries(context: &mut Context<'_, '_>) -> Result<Vec<Entry>> {
    let reply = call_on_hash(context, "hgetall", &[])?;

    let mut entries = Vec::new();
    for pair in reply.elements().chunks(2) {
        if let Some(field) = pair[0].word()
            && let Some(value) = pair[1].word()
        {
            entries.push(Entry { field, value });
        }
    }
    Ok(entries)
}

/// Finds the function with this name for FCALL.
pub(crate) fn find(
    machine: &mut Machine,
    context: &mut Context<'_, '_>,
    name: &[u8],
) -> Result<Callable> {
    let missing = || Error::new("Function not found");
    let library = read_field(context, function_field(name))?.ok_or_else(missing)?;
    let source = read_field(context, library)?.ok_or_else(missing)?;

    machine
        .function(context, &source, name)?
        .ok_or_else(missing)
}

/// Checks a library's shebang, such as `#!lua name=mylib`, and returns the name.
fn library_name(source: &[u8]) -> Result<String> {
    let Some(Shebang { engine, options }) = Shebang::parse(source) else {
        return fail("Missing library metadata");
    };

    let mut given_names = Vec::new();
    for option in &options {
        let Some(name) = option.strip_prefix("name=") else {
            return fail(format!("Invalid metadata value given: {option}"));
        };
        given_names.push(name.trim_matches('"'));
    }
    let name = match given_names[..] {
        [] => return fail("Library name was not given"),
        [name] => name,
        _ => return fail("Invalid metadata value, name argument was given multiple times"),
    };

    if !engine.eq_ignore_ascii_case("lua") {
        return fail(format!("Engine '{engine}' not found"));
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return fail(
            "Library names can only contain letters, numbers, or underscores(_) and must be at \
             least one character long",
        );
    }
    Ok(name.to_owned())
}

/// `FUNCTION LOAD [REPLACE] source`
pub(crate) fn load(
    machine: &mut Machine,
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
) -> Result<Reply> {
    let (source, options) = arguments.split_last().ok_or(Error::SYNTAX)?;
    if let Some(unknown) = options.iter().find(|option| !is(option, "replace")) {
        return fail(format!("Unknown option given: {}", shown(unknown)));
    }
    let may_replace = !options.is_empty();
    let name = library_name(source)?;
    let library = library_field(name.as_bytes());

    let exists = read_field(context, library.clone())?.is_some();
    // The clients of a Redis Cluster send this to every master, but all masters share the
    // libraries.
    let is_repeated =
        is_cluster(context) && read_field(context, library.clone())?.as_ref() == Some(source);
    if exists && !may_replace && !is_repeated {
        return fail(format!("Library '{name}' already exists"));
    }

    // All functions are checked first, so that a conflict leaves the old library as it is.
    let mut fields_and_values = vec![library.clone(), source.clone()];
    for function in machine.register(context, source)? {
        let field = function_field(function.name.as_bytes());
        let owner = read_field(context, field.clone())?;
        if owner.is_some_and(|owner| owner != library) {
            return fail(format!("Function {} already exists", function.name));
        }
        fields_and_values.extend([field, library.clone()]);
    }

    if exists {
        delete(context, name.as_bytes())?;
    }
    call_on_hash(context, "hset", &fields_and_values)?;
    Ok(name.into())
}

/// `FUNCTION DELETE library`
pub(crate) fn delete(context: &mut Context<'_, '_>, name: &[u8]) -> Result<Reply> {
    let library = library_field(name);
    let mut fields = Vec::new();
    for Entry { field, value } in read_entries(context)? {
        // The library's own entry has this field, and its functions' entries have it as value.
        if field == library || value == library {
            fields.push(field);
        }
    }

    if fields.is_empty() {
        // Clients of a Redis Cluster send this to every master, and all masters share the
        // libraries, so another master may have deleted it already.
        if is_cluster(context) {
            return Ok(Reply::OK);
        }
        return fail("Library not found");
    }

    call_on_hash(context, "hdel", &fields)?;
    Ok(Reply::OK)
}

/// `FUNCTION FLUSH [ASYNC | SYNC]`
pub(crate) fn flush(context: &mut Context<'_, '_>, options: &[Bytes]) -> Result<Reply> {
    if flush_mode(options).is_err() {
        return fail("FUNCTION FLUSH only supports SYNC|ASYNC option");
    }
    call_on_hash(context, "del", &[])?;
    Ok(Reply::OK)
}

struct ListOptions<'a> {
    name_pattern: &'a [u8],
    with_code: bool,
}

impl<'a> ListOptions<'a> {
    fn parse(arguments: &'a [Bytes]) -> Result<Self> {
        let mut options = ListOptions {
            name_pattern: b"*",
            with_code: false,
        };

        let mut words = Words(arguments);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "withcode" => options.with_code = true,
                "libraryname" => match words.value() {
                    Ok(name_pattern) => options.name_pattern = name_pattern,
                    Err(_) => return fail("library name argument was not given"),
                },
                _ => return fail(format!("Unknown argument {keyword}")),
            }
        }
        Ok(options)
    }
}

/// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`
pub(crate) fn list(
    machine: &mut Machine,
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
) -> Result<Reply> {
    let options = ListOptions::parse(arguments)?;

    let mut libraries = Vec::new();
    for Entry {
        field,
        value: source,
    } in read_entries(context)?
    {
        context.spend(pattern::cost(options.name_pattern, &field))?;
        let Some(name) = field.strip_prefix(LIBRARY_PREFIX) else {
            continue;
        };
        if !pattern::matches(options.name_pattern, name) {
            continue;
        }

        // Flags and descriptions are not stored, so the library must run.
        let functions = machine.register(context, &source)?;
        let functions = Reply::array(functions.into_iter().map(describe_function));
        let mut library = vec![
            ("library_name", field.slice_ref(name).into()),
            ("engine", "LUA".into()),
            ("functions", functions),
        ];
        if options.with_code {
            library.push(("library_code", source.into()));
        }
        libraries.push(Reply::record(library));
    }
    Ok(Reply::Array(libraries))
}

fn describe_function(function: Registered) -> Reply {
    let flags = function
        .flags
        .into_iter()
        .map(|flag| Reply::Status(flag.into()));
    Reply::record(vec![
        ("name", function.name.into()),
        ("description", function.description.into()),
        ("flags", Reply::Set(flags.collect())),
    ])
}
