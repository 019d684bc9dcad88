//! Checks rules for the repository that clippy, buf, shellcheck and cargo-deny cannot express.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cirrus_tests::pages::{handwritten_part, manual_pages};

/// Maximum width of a comment. It is rustfmt's width for code; rustfmt leaves comments alone.
const COMMENT_CHARS_MAX: usize = 100;
/// Maximum number of words in the README, besides its code blocks. The rest belongs in `docs/`.
const README_WORDS_MAX: usize = 800;
/// Maximum number of handwritten words on a page of the manual, including its code blocks.
const PAGE_WORDS_MAX: usize = 2000;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// Returns all files with this extension in these folders of the repository, with their contents.
fn files(places: &[&str], extension: &str) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    let mut open: Vec<PathBuf> = places.iter().map(|place| root().join(place)).collect();
    while let Some(path) = open.pop() {
        if path.is_dir() {
            open.extend(
                std::fs::read_dir(path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if path.extension().is_some_and(|found| found == extension) {
            let text = std::fs::read_to_string(&path).unwrap();
            found.push((path, text));
        }
    }
    assert!(found.len() > 5, "{places:?} have {} files", found.len());
    found
}

fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn comments_are_no_wider_than_code() {
    let mut problems = Vec::new();
    for (path, text) in files(&["crates", "tests"], "rs") {
        let mut is_in_block = false;
        for (line, number) in text.lines().zip(1..) {
            let Some(comment) = line.trim_start().strip_prefix("//") else {
                continue;
            };
            let comment = comment.trim_start_matches(['/', '!', ' ']);
            if comment.starts_with("```") {
                is_in_block = !is_in_block;
            }

            // Tables and drawings cannot be wrapped.
            let is_prose = !is_in_block && !comment.starts_with('|');
            if is_prose && line.chars().count() > COMMENT_CHARS_MAX {
                let file = path.display();
                problems.push(format!("{file}:{number}: wider than {COMMENT_CHARS_MAX}"));
            }
        }
    }
    assert_none(&problems);
}

/// Returns the name that links use for a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.to_lowercase();
    let kept = kept
        .chars()
        .filter(|char| char.is_alphanumeric() || matches!(char, ' ' | '-' | '_'));
    kept.collect::<String>().trim().replace(' ', "-")
}

#[test]
fn links_lead_somewhere() {
    let mut problems = Vec::new();
    for (path, text) in files(
        &["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "docs"],
        "md",
    ) {
        for link in text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split_once(')'))
            .map(|(link, _)| link)
        {
            if link.contains("://") {
                continue;
            }
            let (file, section) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                path.clone()
            } else {
                path.parent().unwrap().join(file)
            };
            let leads = match std::fs::read_to_string(&target) {
                Ok(page) if !section.is_empty() => page.lines().any(|line| {
                    line.starts_with('#') && anchor(line.trim_start_matches('#')) == section
                }),
                _ => target.exists(),
            };
            if !leads {
                problems.push(format!("{}: {link} leads nowhere", path.display()));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let docs = root().join("docs");
    let contents = std::fs::read_to_string(docs.join("SUMMARY.md")).unwrap();

    let mut problems = Vec::new();
    for name in manual_pages(&docs).unwrap() {
        if name != "SUMMARY.md" && !contents.contains(&format!("]({name})")) {
            problems.push(format!("docs/SUMMARY.md does not list {name}"));
        }
    }
    assert_none(&problems);
}

/// Returns each page of the manual without its generated part, by the page's path.
fn handwritten_pages() -> BTreeMap<String, String> {
    let docs = root().join("docs");
    let mut pages = BTreeMap::new();
    for name in manual_pages(&docs).unwrap() {
        let text = std::fs::read_to_string(docs.join(&name)).unwrap();
        pages.insert(name, handwritten_part(&text).to_owned());
    }
    pages
}

#[test]
fn no_page_of_the_manual_is_long() {
    let mut problems = Vec::new();
    for (name, text) in handwritten_pages() {
        let words = text.split_whitespace().count();
        if words > PAGE_WORDS_MAX {
            problems.push(format!(
                "docs/{name} has {words} words, above {PAGE_WORDS_MAX}: split it by tasks"
            ));
        }
    }
    assert_none(&problems);
}

#[test]
fn the_readme_is_short() {
    let page = std::fs::read_to_string(root().join("README.md")).unwrap();
    let prose = page.split("\n```").step_by(2);
    // The bars of tables and the marks of lists and headings are no words.
    let words = prose
        .flat_map(str::split_whitespace)
        .filter(|word| word.chars().any(char::is_alphanumeric))
        .count();
    assert!(
        words <= README_WORDS_MAX,
        "README.md has {words} words, above {README_WORDS_MAX}"
    );
}

#[test]
fn the_chart_and_the_compose_file_name_this_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (file, text) in [
        (
            "chart/Chart.yaml",
            format!("\nversion: {version}\nappVersion: {version}\n"),
        ),
        ("compose/compose.yaml", format!("/cirrus:{version}}}")),
    ] {
        let contents =
            std::fs::read_to_string(root().join("scripts/release/packaging").join(file)).unwrap();
        assert!(contents.contains(&text), "{file} lacks {text:?}");
    }
}

/// Returns the packages that a build of the workspace compiles, each with its features.
fn compiled(edges: &str) -> BTreeSet<String> {
    let mut cargo =
        std::process::Command::new(std::env::var("CARGO").unwrap_or("cargo".to_owned()));
    cargo.args([
        "tree",
        "--workspace",
        "--offline",
        "--locked",
        "--prefix=none",
        "--format={p} {f}",
        "--edges",
        edges,
    ]);
    let output = cargo.current_dir(root()).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

/// If only tests switch a feature on, its crate and all that use it are compiled twice.
#[test]
fn tests_reuse_what_was_compiled_for_the_binary() {
    let for_programs = compiled("normal,build");
    let for_tests = compiled("normal,build,dev");
    assert!(
        for_programs.len() > 100,
        "only {} packages",
        for_programs.len()
    );
    let problem = |package| {
        format!("{package} has more features in tests; add them to a normal dependency, too")
    };
    assert_none(
        &for_programs
            .difference(&for_tests)
            .map(problem)
            .collect::<Vec<_>>(),
    );
}
