//! The names in the sandbox, read from a virtual machine, and the properties of its functions.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

use cirrus_lua::sandbox::{Platform, VirtualMachine, signatures};
use cirrus_lua_extensions::EXTENSIONS;
use mlua::{Table, Value};

use super::scan::Path;

/// The functions that `cirrus-lua-tools` gives to tests, in addition to those of procedures.
const TEST_FUNCTIONS: [&str; 4] = ["advance", "call", "call_text", "set_caller"];

/// The functions in the table `expect`, which only tests have.
const EXPECTATIONS: [&str; 3] = ["equal", "error", "match"];

/// A global variable of the sandbox.
pub(super) enum Global {
    /// A table, with the names of its fields.
    Table(HashSet<Vec<u8>>),
    Other,
}

/// The names in the sandbox, and what lint knows about them.
pub(super) struct Sandbox {
    globals: HashMap<Vec<u8>, Global>,
    arguments: HashMap<String, RangeInclusive<usize>>,
}

impl Sandbox {
    /// Returns the sandbox for libraries. The first use creates a virtual machine, and reads the
    /// names from it.
    ///
    /// Fails if there is not enough memory for the virtual machine.
    pub(super) fn get() -> mlua::Result<&'static Sandbox> {
        static SANDBOX: OnceLock<Sandbox> = OnceLock::new();
        Sandbox::get_or_create(&SANDBOX, Sandbox::new)
    }

    /// Returns the sandbox for test files.
    pub(super) fn of_tests() -> mlua::Result<&'static Sandbox> {
        static SANDBOX: OnceLock<Sandbox> = OnceLock::new();
        Sandbox::get_or_create(&SANDBOX, || {
            let mut sandbox = Sandbox::new()?;
            for name in TEST_FUNCTIONS {
                sandbox.globals.insert(name.into(), Global::Other);
            }
            let expectations = EXPECTATIONS.into_iter().map(Vec::from).collect();
            sandbox
                .globals
                .insert("expect".into(), Global::Table(expectations));
            Ok(sandbox)
        })
    }

    /// Returns the sandbox in `cell`, which `create` makes on first use. A failure is not kept, so
    /// the next use tries again.
    fn get_or_create(
        cell: &'static OnceLock<Sandbox>,
        create: impl FnOnce() -> mlua::Result<Sandbox>,
    ) -> mlua::Result<&'static Sandbox> {
        if let Some(sandbox) = cell.get() {
            return Ok(sandbox);
        }
        let sandbox = create()?;
        Ok(cell.get_or_init(|| sandbox))
    }

    fn new() -> mlua::Result<Self> {
        let machine = VirtualMachine::new(Arc::default(), Platform::default(), EXTENSIONS)?;
        let mut globals = HashMap::new();
        for pair in machine.shared_globals()?.pairs::<mlua::LuaString, Value>() {
            let (name, value) = pair?;
            let global = match value {
                Value::Table(table) => Global::Table(field_names(&table)?),
                _ => Global::Other,
            };
            globals.insert(name.as_bytes().to_vec(), global);
        }

        // The shared globals do not contain these two names, since each environment has its own
        // values for them.
        for name in ["_G", "require"] {
            globals.insert(name.into(), Global::Other);
        }

        let mut arguments = HashMap::new();
        for (table, name, counts) in signatures(EXTENSIONS) {
            arguments.insert(joined(table.unwrap_or(""), name), counts);
        }
        Ok(Sandbox { globals, arguments })
    }

    pub(super) fn global(&self, name: &[u8]) -> Option<&Global> {
        self.globals.get(name)
    }

    /// Returns the names with which to compare a mistyped name: all global variables, or the fields
    /// of `table`.
    pub(super) fn names(&self, table: Option<&[u8]>) -> Vec<&[u8]> {
        match table {
            None => self.globals.keys().map(Vec::as_slice).collect(),
            Some(table) => match self.globals.get(table) {
                Some(Global::Table(fields)) => fields.iter().map(Vec::as_slice).collect(),
                _ => Vec::new(),
            },
        }
    }

    /// Returns how many arguments an API function takes.
    pub(super) fn arguments(&self, path: Path<'_>) -> Option<&RangeInclusive<usize>> {
        self.arguments.get(&full_name(path))
    }

    /// Whether it is a mistake to ignore the function's result.
    pub(super) fn is_for_its_result(&self, path: Path<'_>) -> bool {
        let global = String::from_utf8_lossy(path.global);
        match path.field {
            None => is_for_its_result("", &global),
            Some(field) => is_for_its_result(&global, &String::from_utf8_lossy(field)),
        }
    }
}

/// Returns the name as scripts write it.
pub(super) fn full_name(path: Path<'_>) -> String {
    let global = String::from_utf8_lossy(path.global);
    match path.field {
        None => global.into_owned(),
        Some(field) => format!("{global}.{}", String::from_utf8_lossy(field)),
    }
}

/// Returns `table.name`, or only the name if `table` is empty, as it is for a global function.
fn joined(table: &str, name: &str) -> String {
    if table.is_empty() {
        name.to_owned()
    } else {
        format!("{table}.{name}")
    }
}

fn field_names(table: &Table) -> mlua::Result<HashSet<Vec<u8>>> {
    let mut names = HashSet::new();
    for pair in table.pairs::<mlua::LuaString, Value>() {
        let (name, _) = pair?;
        names.insert(name.as_bytes().to_vec());
    }
    Ok(names)
}

/// Selects names in a table.
enum Names {
    All,
    AllBut(&'static [&'static str]),
    These(&'static [&'static str]),
}

use Names::{All, AllBut, These};

impl Names {
    fn includes(&self, name: &str) -> bool {
        match self {
            All => true,
            AllBut(excluded) => !excluded.contains(&name),
            These(included) => included.contains(&name),
        }
    }
}

/// Functions that are only useful for their result, and `kv.cas`, whose result shows whether it
/// stored the value. They are listed by table, and "" means the global functions. A test lists all
/// others, so that no new function is forgotten.
#[rustfmt::skip]
const FOR_THEIR_RESULT: &[(&str, Names)] = &[
    ("kv", These(&["cas", "count", "get", "get_many", "scan", "ttl", "version"])),
    ("sql", These(&["blob", "query"])),
    ("json", AllBut(&["array"])),
    ("crypto", All),
    ("", These(&[
        "_bit", "_codec", "_dist", "_fwmkeys", "_get", "_hash", "_isect", "_pack", "_regex",
        "_rnum", "_size", "_split", "_stashget", "_strstr", "_time", "_ucs", "_union", "_unpack",
        "_vsiz", "caller", "gcinfo", "getmetatable", "ipairs", "newproxy", "next", "now", "pairs",
        "rawequal", "rawget", "rawlen", "select", "tonumber", "tostring", "type", "typeof",
        "unpack", "uuid",
    ])),
    ("bit32", All),
    ("buffer", AllBut(&[
        "copy", "fill", "writebits", "writef32", "writef64", "writei16", "writei32", "writei8",
        "writestring", "writeu16", "writeu32", "writeu8",
    ])),
    ("coroutine", These(&["create", "isyieldable", "running", "status", "wrap"])),
    ("debug", All),
    ("integer", All),
    ("math", AllBut(&["random", "randomseed"])),
    ("os", All),
    ("string", AllBut(&["gsub"])),
    ("table", These(&[
        "clone", "concat", "create", "find", "getn", "isfrozen", "maxn", "pack", "unpack",
    ])),
    ("utf8", All),
    ("vector", All),
];

/// Whether [`FOR_THEIR_RESULT`] has the function. `table` is empty for a global one.
fn is_for_its_result(table: &str, name: &str) -> bool {
    FOR_THEIR_RESULT
        .iter()
        .any(|(listed_table, names)| *listed_table == table && names.includes(name))
}
