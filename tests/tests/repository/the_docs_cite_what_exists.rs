//! Checks that the paths, source files and tests that the docs cite exist.
//!
//! A citation is recognised by its shape, so that authors need no markup:
//!
//! | shape | example | what must exist |
//! | --- | --- | --- |
//! | begins with a folder of the repository | `scripts/run` | a path that ends like this |
//! | has the extension of a source file | `log/record.rs`, `*_power_cut.rs` | the same |
//! | a name of four words or more | `a_write_is_kept` | a function, a field, a setting or a Rust file of this name |
//! | a test with its file | `a_write_is_kept::after_a_crash` | this function in this file |
//!
//! The generated part of a reference page is left out: its long names are fields and settings.
//!
//! Links are checked in `the_repository_passes_its_lints.rs`.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cirrus_tests::pages::{GENERATED_MARKER, handwritten_part};

/// The folders at the repository's root. Others on a developer's disk hold data or packages.
const FOLDERS: [&str; 9] = [
    ".cargo", ".ci", ".config", ".github", "crates", "docs", "proto", "scripts", "tests",
];
/// What tools put into these is large, and is missing in a new checkout.
const GENERATED_FOLDERS: [&str; 2] = ["node_modules", "target"];
/// Lua and SQL are left out, because the docs name many such files that the reader is to write.
const SOURCE_EXTENSIONS: [&str; 8] = ["md", "patch", "proto", "py", "rs", "sh", "ts", "tsx"];
/// Tests are named by sentences. Shorter names are mostly those of settings, or of other programs'
/// functions.
const TEST_NAME_WORDS_MIN: usize = 4;
/// Our metrics and crates, SQLite's functions, and the journals of migration tools have long names
/// without being tests.
const OTHER_PREFIXES: [&str; 4] = ["cirrus_", "process_", "sqlite3_", "__"];

/// Something that a page says exists.
enum Citation<'a> {
    Path(&'a str),
    Name(&'a str),
    TestInFile { file: &'a str, test: &'a str },
}

impl<'a> Citation<'a> {
    /// Returns what a word cites, if it has one of the shapes above.
    fn parse(word: &'a str) -> Option<Self> {
        if is_in_our_folders(word) || is_source_file(word) {
            return Some(Self::Path(word));
        }
        match word.split_once("::") {
            Some((file, test)) => {
                (is_sentence(file) || is_sentence(test)).then_some(Self::TestInFile { file, test })
            }
            None => is_sentence(word).then_some(Self::Name(word)),
        }
    }
}

fn is_in_our_folders(word: &str) -> bool {
    word.split_once('/')
        .is_some_and(|(folder, _)| FOLDERS.contains(&folder))
}

fn is_source_file(word: &str) -> bool {
    let is_elsewhere = word.starts_with(['/', '~']) || word.contains("://");
    let extension = Path::new(word).extension().unwrap_or_default();
    !is_elsewhere && SOURCE_EXTENSIONS.iter().any(|known| extension == *known)
}

fn is_part_of_name(char: char) -> bool {
    char.is_ascii_lowercase() || char.is_ascii_digit() || char == '_'
}

fn is_sentence(word: &str) -> bool {
    word.chars().all(is_part_of_name)
        && word.split('_').count() >= TEST_NAME_WORDS_MIN
        && !OTHER_PREFIXES.iter().any(|prefix| word.starts_with(prefix))
}

/// All that can be cited.
#[derive(Default)]
struct Repository {
    /// Files and folders, relative to the root.
    paths: BTreeSet<String>,
    /// The names that Rust files declare, by the file's name without its extension.
    declarations: BTreeMap<String, BTreeSet<String>>,
}

impl Repository {
    fn read(root: &Path) -> Self {
        let mut repository = Self::default();
        for entry in std::fs::read_dir(root).unwrap() {
            let path = entry.unwrap().path();
            if path.is_file() || FOLDERS.iter().any(|folder| path.ends_with(folder)) {
                repository.add_tree(root, &path);
            }
        }
        repository
    }

    fn add_tree(&mut self, root: &Path, path: &Path) {
        let relative = path.strip_prefix(root).unwrap().to_str().unwrap();
        self.paths.insert(relative.to_owned());

        if path.is_dir()
            && !GENERATED_FOLDERS
                .iter()
                .any(|folder| path.ends_with(folder))
        {
            for entry in std::fs::read_dir(path).unwrap() {
                self.add_tree(root, &entry.unwrap().path());
            }
        } else if relative.ends_with(".rs") {
            self.add_declarations(path, &std::fs::read_to_string(path).unwrap());
        }
    }

    fn add_declarations(&mut self, path: &Path, source: &str) {
        let file = path.file_stem().unwrap().to_str().unwrap();
        let names = source.lines().filter_map(declared_name).map(str::to_owned);
        self.declarations
            .entry(file.to_owned())
            .or_default()
            .extend(names);
    }

    fn has(&self, citation: &Citation) -> bool {
        match *citation {
            Citation::Path(cited) => {
                self.paths.contains(cited) || self.paths.iter().any(|path| ends_like(path, cited))
            }
            Citation::Name(name) => self
                .declarations
                .iter()
                .any(|(file, names)| file == name || names.contains(name)),
            Citation::TestInFile { file, test } => self
                .declarations
                .get(file)
                .is_some_and(|names| names.contains(test)),
        }
    }

    /// Returns what a page cites although it does not exist.
    fn dead_citations<'a>(&self, page: &'a str) -> Vec<&'a str> {
        let mut words = words_in_code(handwritten_part(page));
        words.retain(|word| Citation::parse(word).is_some_and(|citation| !self.has(&citation)));
        words
    }
}

/// Returns the function or field that a line declares. Fields count, because some settings have
/// names as long as a test's.
fn declared_name(line: &str) -> Option<&str> {
    let is_modifier = |word: &&str| {
        matches!(
            *word,
            "pub" | "pub(crate)" | "pub(super)" | "const" | "async"
        )
    };
    let mut words = line.split_whitespace().skip_while(is_modifier);
    match words.next()? {
        "fn" => words.next()?.split(['(', '<']).next(),
        // The settings of the whole cluster are not fields, but definitions with a name.
        "name:" => words.next()?.split('"').nth(1),
        word => word.strip_suffix(':'),
    }
}

/// Whether the last parts of a path are the cited ones. Pages leave out the folders that their
/// context gives.
fn ends_like(path: &str, cited: &str) -> bool {
    let mut parts = path.rsplit('/');
    let mut patterns = cited.trim_end_matches('/').rsplit('/');
    patterns.all(|pattern| parts.next().is_some_and(|part| fits(part, pattern)))
}

fn fits(name: &str, pattern: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => name == pattern,
    }
}

/// Returns the words that a page sets as code, and that may be citations.
fn words_in_code(page: &str) -> Vec<&str> {
    let prose = page.split("```").step_by(2);
    let spans = prose.flat_map(|text| text.split('`').skip(1).step_by(2));

    // Examples invent files and functions, so in a block only a path into our folders is a
    // citation.
    let blocks = page.split("```").skip(1).step_by(2);
    let paths_in_blocks = blocks
        .flat_map(words)
        .filter(|word| is_in_our_folders(word));

    spans.flat_map(words).chain(paths_in_blocks).collect()
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    let words = code.split(|char: char| char.is_whitespace() || "\"'(),;=".contains(char));
    words.map(|word| word.trim_start_matches("./").trim_end_matches(['.', ':']))
}

/// The changelog is left out, since it speaks of earlier versions.
fn is_page(path: &str) -> bool {
    matches!(path, "README.md" | "CONTRIBUTING.md")
        || (path.starts_with("docs/") && path.ends_with(".md"))
}

#[test]
fn on_every_page() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let repository = Repository::read(root);
    let pages: Vec<&String> = repository
        .paths
        .iter()
        .filter(|path| is_page(path))
        .collect();
    assert!(pages.len() > 30, "only {} pages were found", pages.len());

    let mut problems = Vec::new();
    for page in pages {
        let text = std::fs::read_to_string(root.join(page)).unwrap();
        for cited in repository.dead_citations(&text) {
            problems.push(format!("{page} cites `{cited}`, which does not exist"));
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

fn small_repository() -> Repository {
    let file = "tests/keys/a_write_is_kept.rs";
    let mut repository = Repository::default();
    repository
        .paths
        .extend(["scripts/run", "tests/keys", file].map(str::to_owned));
    repository.add_declarations(
        Path::new(file),
        "async fn after_a_power_cut() {}\n// fn only_in_a_comment() {}",
    );
    repository
}

#[test]
fn what_exists_is_accepted() {
    let page = "`./scripts/run --help`, `tests/keys/`, `keys/a_write_is_kept.rs`, `*_kept.rs`, \
                `a_write_is_kept`, `after_a_power_cut` and `a_write_is_kept::after_a_power_cut`";
    assert_eq!(small_repository().dead_citations(page), Vec::<&str>::new());
}

#[test]
fn what_does_not_exist_is_reported() {
    for cited in [
        "scripts/walk",
        "tests/values/",
        "is_kept.rs",
        "values/a_write_is_kept.rs",
        "*_lost.rs",
        "after_a_long_pause",
        "only_in_a_comment",
        "a_write_is_kept::twice",
        "another_file::after_a_power_cut",
    ] {
        assert_eq!(
            small_repository().dead_citations(&format!("See `{cited}`.")),
            [cited]
        );
    }
}

#[test]
fn an_example_may_invent_files_outside_our_folders() {
    let page = "Query `ada/notes`:\n```sh\n./scripts/walk yours.py\n```\n";
    assert_eq!(small_repository().dead_citations(page), ["scripts/walk"]);
}

#[test]
fn generated_text_cites_nothing() {
    let page = format!("See `scripts/walk`.{GENERATED_MARKER}proto -->\n`a_field_of_a_message`");
    assert_eq!(small_repository().dead_citations(&page), ["scripts/walk"]);
}
