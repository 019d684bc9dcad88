//! Modules: the files of a project that only its own code can require.
//!
//! A file's *path* begins at the top of its project, and has no extension: `lib/text`. The path of
//! a library is its name.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_proto::name::is_name;
use cirrus_proto::v1::{LuaModule, SourceFile};
use cirrus_proto::{Failure, Reason};

use crate::compiling::requires::required_literals;
use crate::declarations::first_declaration_line;
use crate::library::parse_requirement;

/// Maximum length of a path, in bytes.
pub const PATH_BYTES_MAX: usize = 128;

/// What a project has at a path.
pub enum ProjectFile {
    /// A module with this source.
    Module(Bytes),
    /// A library, which is pinned like any other.
    Library,
}

impl ProjectFile {
    /// Returns what a stored version with these modules means by a path that it requires.
    pub fn in_version(modules: &[LuaModule], path: &str) -> ProjectFile {
        match modules.iter().find(|module| module.path == path) {
            Some(module) => ProjectFile::Module(module.source.clone()),
            None => ProjectFile::Library,
        }
    }
}

/// Finds a project's file by its path. Fails with [`Reason::LibraryNotFound`] if there is none.
pub type FindFile<'a> = dyn Fn(&str) -> Result<ProjectFile, Failure> + 'a;

/// Returns the failure for a path at which a project has no file.
pub fn file_not_found(path: &str) -> Failure {
    let problem = format!(
        "the project has no module {path}.lua; check that the file exists, and that the argument \
         of require is a string literal"
    );
    Failure::new(Reason::LibraryNotFound, problem)
}

/// What an argument of `require` stands for.
pub enum Required {
    /// A module of the same project.
    Module(LuaModule),
    /// A library.
    Library {
        /// The argument, as a file at the project's top would write it.
        written: String,
        /// The library's name.
        name: String,
        /// The version, if the argument names one.
        version: Option<u64>,
    },
}

impl Required {
    /// Finds out what the file at the path `from` means by `written`.
    ///
    /// Fails if that is malformed, or is a path to no file of the project.
    pub fn find(from: &str, written: &str, find_file: &FindFile<'_>) -> Result<Self, Failure> {
        if is_path(written) {
            let path = locate(from, written)?;
            return Ok(match find_file(&path)? {
                ProjectFile::Module(source) => Required::Module(LuaModule { path, source }),
                ProjectFile::Library => Required::Library {
                    written: from_top(&path),
                    name: path,
                    version: None,
                },
            });
        }

        let (name, version) = parse_requirement(written)?;
        if version.is_none() {
            match find_file(name) {
                Ok(ProjectFile::Module(source)) => {
                    let path = name.to_owned();
                    return Ok(Required::Module(LuaModule { path, source }));
                }
                Err(failure) if failure.reason != Reason::LibraryNotFound => return Err(failure),
                Ok(ProjectFile::Library) | Err(_) => {}
            }
        }
        Ok(Required::Library {
            written: written.to_owned(),
            name: name.to_owned(),
            version,
        })
    }
}

/// Whether an argument of `require` is meant as a path, rather than as a name.
pub fn is_path(written: &str) -> bool {
    written.starts_with('.') || written.contains('/')
}

/// Returns the argument with which a file at the project's top requires a path.
pub(crate) fn from_top(path: &str) -> String {
    format!("./{path}")
}

/// Returns the path to which `written` leads from the file at the path `from`.
pub(crate) fn locate(from: &str, written: &str) -> Result<String, Failure> {
    let invalid = |problem: &str| Failure::new(Reason::LibraryInvalid, problem);
    if !written.starts_with("./") && !written.starts_with("../") {
        return Err(invalid("a module's path must begin with \"./\" or \"../\""));
    }
    check_length(written)?;

    let mut parts: Vec<&str> = from.split('/').collect();
    // The last part is the file's own name.
    parts.pop();
    for part in written.split('/') {
        match part {
            "." => {}
            ".." => {
                parts
                    .pop()
                    .ok_or_else(|| invalid("the path leads outside the project's directory"))?;
            }
            name if is_name(name) => parts.push(name),
            _ => {
                return Err(invalid(
                    "each part of a path must be 1 to 64 letters, digits, '_' or '-'; leave out \
                     the file's extension",
                ));
            }
        }
    }

    let path = parts.join("/");
    check_length(&path)?;
    Ok(path)
}

fn check_length(path: &str) -> Result<(), Failure> {
    if path.len() <= PATH_BYTES_MAX {
        return Ok(());
    }
    let problem = format!(
        "the path has {} bytes, above the limit of {PATH_BYTES_MAX}",
        path.len()
    );
    Err(Failure::new(Reason::LibraryInvalid, problem))
}

/// Returns the path at which `require` looks for `written` in the file at the path `from`. Returns
/// `None` if the argument is malformed, or names a version.
pub fn required_path(from: &str, written: &str) -> Option<String> {
    if is_name(written) {
        return Some(written.to_owned());
    }
    locate(from, written).ok()
}

/// Returns the paths that the file at the path `from` requires with string literals. This runs no
/// code.
pub fn required_paths(from: &str, source: &[u8]) -> BTreeSet<String> {
    required_literals(source)
        .into_iter()
        .filter_map(|written| required_path(from, written))
        .collect()
}

/// Returns the names of the files at a project's top that are modules: those that another file
/// requires, and that declare no procedure. This runs no code.
pub fn top_level_modules(top_level: &[SourceFile], modules: &[LuaModule]) -> BTreeSet<String> {
    let graph = RequireGraph::new(top_level, modules);
    let is_required = graph.reach((0..top_level.len()).collect());
    let (shared, libraries): (Vec<usize>, Vec<usize>) = (0..top_level.len()).partition(|&index| {
        is_required[index] && first_declaration_line(&top_level[index].source).is_none()
    });

    // Files that only require each other would vanish without a word. As libraries, they get the
    // error about their cycle.
    let is_used = graph.reach(libraries);
    let requires_itself = |index: usize| graph.reach(vec![index])[index];
    shared
        .into_iter()
        .filter(|&index| is_used[index] || !requires_itself(index))
        .map(|index| top_level[index].name.clone())
        .collect()
}

/// For each file of a project, the indexes of those that it requires. The files at the top come
/// first.
struct RequireGraph(Vec<Vec<usize>>);

impl RequireGraph {
    fn new(top_level: &[SourceFile], modules: &[LuaModule]) -> Self {
        let at_top = top_level.iter().map(|file| (&file.name, &file.source));
        let listed = modules.iter().map(|module| (&module.path, &module.source));
        let files: Vec<(&String, &Bytes)> = at_top.chain(listed).collect();

        let mut indexes: BTreeMap<&str, usize> = BTreeMap::new();
        for (index, (path, _)) in files.iter().enumerate() {
            indexes.insert(path.as_str(), index);
        }

        let mut edges: Vec<Vec<usize>> = Vec::new();
        for (path, source) in files {
            let required = required_paths(path, source);
            let known = required
                .iter()
                .filter_map(|path| indexes.get(path.as_str()));
            edges.push(known.copied().collect());
        }
        RequireGraph(edges)
    }

    /// Returns for each file whether one of these requires it, directly or indirectly.
    fn reach(&self, mut unvisited: Vec<usize>) -> Vec<bool> {
        let mut is_reached = vec![false; self.0.len()];
        while let Some(file) = unvisited.pop() {
            for &required in &self.0[file] {
                if !is_reached[required] {
                    is_reached[required] = true;
                    unvisited.push(required);
                }
            }
        }
        is_reached
    }
}
