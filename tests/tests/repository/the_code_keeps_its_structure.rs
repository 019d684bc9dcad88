//! Limits the size of folders, of types and of circles of imports in every crate. The limits are alarms: if one is exceeded, look for a
//! part that should stand on its own.
//!
//! The code is read as tokens, since rustfmt keeps it regular. Unit tests and the programs in `bin/` do not count.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Maximum number of entries in `src/`, and in each folder below it.
const ENTRIES_MAX: usize = 25;
/// Maximum number of files with `impl` blocks for one type.
const IMPL_FILES_MAX: usize = 6;
/// Maximum number of files that import each other in a circle. What a module imports from those that contain it does not count.
const CIRCLE_FILES_MAX: usize = 5;

/// A path such as `crate::a::B`, or that of a module within its crate.
type Names = Vec<String>;
/// The tokens of each module of a crate.
type Modules = BTreeMap<Names, Vec<String>>;

/// Returns the folder `src/` of every crate.
fn sources() -> Vec<PathBuf> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let crates = entries(&tests.with_file_name("crates")).into_iter().chain([tests.to_owned()]);
    let sources: Vec<PathBuf> = crates.map(|folder| folder.join("src")).filter(|source| source.is_dir()).collect();
    assert!(sources.len() > 10, "{sources:?}");
    sources
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Returns a path, and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let below = if path.is_dir() { entries(path) } else { Vec::new() };
    below.iter().flat_map(|entry| tree(entry)).chain([path.to_owned()]).collect()
}

fn modules(source: &Path) -> Modules {
    let mut modules = Modules::new();
    for file in tree(source).into_iter().filter(|file| file.extension().is_some_and(|found| found == "rs")) {
        let path = file.strip_prefix(source).unwrap().with_extension("");
        let mut names: Names = path.iter().map(|name| name.to_str().unwrap().to_owned()).collect();
        if names.iter().any(|name| name == "tests") || names[0] == "bin" {
            continue;
        }
        if names.last().unwrap() == "mod" || names == ["lib"] || names == ["main"] {
            names.pop();
        }
        let text = std::fs::read_to_string(&file).unwrap();
        modules.entry(names).or_default().extend(tokens(text.split("\nmod tests {").next().unwrap()));
    }
    modules
}

fn is_word(char: char) -> bool {
    char.is_alphanumeric() || char == '_'
}

/// Splits code into words and signs, without comments and literals.
fn tokens(mut code: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    while let Some(first) = code.chars().next() {
        let after = |from: usize, end: &str| code[from..].find(end).map_or(code.len(), |at| from + at + end.len());
        let raw = code.strip_prefix("br").or(code.strip_prefix('r'));
        let hashes = raw.and_then(|rest| rest.find(|char| char != '#').filter(|at| rest[*at..].starts_with('"')));
        let (length, is_token) = if code.starts_with("//") {
            (after(0, "\n"), false)
        } else if let Some(hashes) = hashes {
            (after(after(0, "\""), &format!("\"{}", "#".repeat(hashes))), false)
        } else if first == '"' || code.starts_with("'\\") || (first == '\'' && code.chars().nth(2) == Some('\'')) {
            let mut is_escaped = false;
            let end = code[1..].find(|char| {
                let ends = char == first && !is_escaped;
                is_escaped = char == '\\' && !is_escaped;
                ends
            });
            (end.unwrap() + 2, false)
        } else if is_word(first) {
            (code.find(|char| !is_word(char)).unwrap_or(code.len()), true)
        } else if code.starts_with("::") || code.starts_with("->") {
            (2, true)
        } else {
            (first.len_utf8(), !first.is_whitespace())
        };
        tokens.extend(is_token.then(|| code[..length].to_owned()));
        code = &code[length..];
    }
    tokens
}

/// Returns the names of the types for which a file has `impl` blocks.
fn implemented(tokens: &[String]) -> BTreeSet<&str> {
    let begins_item = |at: usize| at == 0 || matches!(&*tokens[at - 1], "{" | "}" | ";" | "]" | "unsafe");
    let type_at = |at: usize| {
        let (mut depth, mut name) = (0, None);
        for token in tokens[at..].iter().take_while(|token| *token != "{" && *token != "where") {
            depth += i32::from(token == "<" || token == "(") - i32::from(token == ">" || token == ")");
            if depth == 0 && token.starts_with(char::is_uppercase) {
                name = Some(token.as_str());
            }
        }
        name
    };
    (0..tokens.len()).filter(|at| tokens[*at] == "impl" && begins_item(*at)).filter_map(type_at).collect()
}

/// Reads a path, or a tree of paths in braces. Adds each with the name that `use` would give it, and returns the remaining tokens.
fn read_paths<'t>(mut tokens: &'t [String], mut path: Names, found: &mut Vec<(String, Names)>) -> &'t [String] {
    while let [name, sign, rest @ ..] = tokens
        && sign == "::"
    {
        path.push(name.clone());
        tokens = rest;
    }
    if tokens[0] == "{" {
        while tokens[0] != "}" {
            tokens = if tokens[1] == "}" { &tokens[1..] } else { read_paths(&tokens[1..], path.clone(), found) };
        }
        return &tokens[1..];
    }
    path.push(tokens[0].clone());
    let last = if tokens.get(1).is_some_and(|next| next == "as") { 2 } else { 0 };
    found.push((tokens[last].clone(), path));
    &tokens[last + 1..]
}

/// The paths that one module names.
#[derive(Default)]
struct Imports {
    paths: Vec<Names>,
    /// Those in `use` declarations, by the name that they get.
    used: BTreeMap<String, Names>,
}

fn imports(mut tokens: &[String]) -> Imports {
    let (mut imports, mut is_use) = (Imports::default(), false);
    while let [first, second, _, ..] = tokens {
        if first.starts_with(is_word) && second == "::" {
            let mut found = Vec::new();
            tokens = read_paths(tokens, Names::new(), &mut found);
            imports.paths.extend(found.iter().map(|(_, path)| path.clone()));
            imports.used.extend(found.into_iter().filter(|_| is_use));
        } else {
            tokens = &tokens[if first == "." { 2 } else { 1 }..];
        }
        is_use = first == "use";
    }
    imports
}

/// Returns the module that defines what a path names, following up to `hops` re-exports. `None` if that is in another crate.
fn resolve(all: &BTreeMap<&Names, Imports>, mut module: Names, path: &[String], hops: u32) -> Option<Names> {
    for (at, name) in path.iter().enumerate() {
        let child = [&module[..], std::slice::from_ref(name)].concat();
        match name.as_str() {
            "crate" => module.clear(),
            "super" => module.truncate(module.len().saturating_sub(1)),
            "self" => {}
            _ if all.contains_key(&child) => module = child,
            _ => match all.get(&module)?.used.get(name) {
                Some(used) => return resolve(all, module, &[used, &path[at + 1..]].concat(), hops.checked_sub(1)?),
                None => return (at > 0).then_some(module),
            },
        }
    }
    Some(module)
}

/// Returns the sets of modules that import each other, directly or indirectly.
fn circles(modules: &Modules) -> BTreeSet<Vec<String>> {
    let all: BTreeMap<&Names, Imports> = modules.iter().map(|(module, tokens)| (module, imports(tokens))).collect();
    let imported = |module: &Names| -> BTreeSet<Names> {
        let found = all[module].paths.iter().filter_map(|path| resolve(&all, module.clone(), path, 8));
        found.filter(|other| modules.contains_key(other) && !module.starts_with(other)).collect()
    };
    let edges: BTreeMap<&Names, BTreeSet<Names>> = modules.keys().map(|module| (module, imported(module))).collect();
    let mut reached: BTreeMap<&Names, BTreeSet<&Names>> = BTreeMap::new();
    for module in modules.keys() {
        let (seen, mut open) = (reached.entry(module).or_default(), vec![module]);
        while let Some(next) = open.pop() {
            open.extend(edges[next].iter().filter(|other| seen.insert(*other)));
        }
    }
    let circle_of = |module: &Names| -> Vec<String> {
        reached[module].iter().filter(|other| reached[**other].contains(module)).map(|other| other.join("::")).collect()
    };
    modules.keys().map(circle_of).filter(|circle| !circle.is_empty()).collect()
}

#[test]
fn no_folder_is_crowded() {
    let folders = sources().into_iter().flat_map(|source| tree(&source)).filter(|path| path.is_dir());
    let crowded: Vec<PathBuf> = folders.filter(|folder| entries(folder).len() > ENTRIES_MAX).collect();
    assert!(crowded.is_empty(), "more than {ENTRIES_MAX} entries: {crowded:#?}");
}

#[test]
fn no_type_is_spread_over_many_files() {
    let mut files: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for source in sources() {
        for (module, tokens) in modules(&source) {
            for name in implemented(&tokens) {
                files.entry(format!("{name} in {}", source.display())).or_default().push(module.join("::"));
            }
        }
    }
    files.retain(|_, files| files.len() > IMPL_FILES_MAX);
    assert!(files.is_empty(), "impl blocks in more than {IMPL_FILES_MAX} files: {files:#?}");
}

#[test]
fn no_circle_of_imports_is_large() {
    let mut large = Vec::new();
    for source in sources() {
        let found = circles(&modules(&source)).into_iter().filter(|circle| circle.len() > CIRCLE_FILES_MAX);
        large.extend(found.map(|circle| format!("{}: {}", source.display(), circle.join(", "))));
    }
    assert!(large.is_empty(), "circles of more than {CIRCLE_FILES_MAX} files: {large:#?}");
}

#[test]
fn circles_and_impl_blocks_are_found() {
    let files = [
        ("", "pub use c::Hidden as C;"),
        ("a", "use crate::{b::{self, B}, d::D}; use child::Child;"),
        ("a/child", "use super::A;"),
        ("b", "fn b() { crate::C::new(); }"),
        ("c", "use super::a::A;"),
        ("d", "// use crate::a::A;\nconst D: [&str; 2] = [\"\\\" crate::a::A\", r#\"\" crate::a::A\"#];"),
    ];
    let module = |path: &str| -> Names { path.split_terminator('/').map(str::to_owned).collect() };
    let found = circles(&files.map(|(path, code)| (module(path), tokens(code))).into());
    assert_eq!(Vec::from_iter(found), [["a", "b", "c"]]);

    let code =
        tokens("impl<T: Fn() -> U> From<T> for A<'_, T> where T: V {} fn f(_: impl W) -> impl X { '\"' } impl B {}");
    assert_eq!(Vec::from_iter(implemented(&code)), ["A", "B"]);
}
