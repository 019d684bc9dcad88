//! Copies the Rust code of docs/clients/rust.md and of the client's doc comments into files that
//! `the_rust_client_serves_programs.rs` includes. There, it is compiled with the other tests and
//! runs against a real node. Doc tests would have no node, and need a build of their own.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const PAGE: &str = "../docs/clients/rust.md";
const CLIENT: &str = "../crates/clients/rust/src";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={PAGE}");
    println!("cargo::rerun-if-changed={CLIENT}");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);

    let page: String = blocks(fs::read_to_string(PAGE)?.lines())
        .into_iter()
        .map(|(_, code)| code)
        .collect();
    fs::write(
        out.join("page.rs"),
        format!("{{\n{}}}\n", page.replace("\"127.0.0.1:7101\"", "endpoint")),
    )?;

    let mut examples = String::new();
    add_examples(Path::new(CLIENT), &mut examples)?;
    fs::write(out.join("examples.rs"), format!("vec![\n{examples}]\n"))
}

/// Adds an expression `example(origin, runs, function)` for each example below `path`. Each
/// defines, in hidden lines, `async fn example`.
fn add_examples(path: &Path, examples: &mut String) -> io::Result<()> {
    if path.is_dir() {
        let mut entries = fs::read_dir(path)?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        entries.sort();
        return entries
            .iter()
            .try_for_each(|entry| add_examples(entry, examples));
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Ok(());
    }
    let source = fs::read_to_string(path)?;
    let comments = source.lines().filter_map(|line| {
        ["///", "//!"]
            .iter()
            .find_map(|mark| line.trim().strip_prefix(mark))
    });
    let lines = comments
        .map(str::trim_start)
        .map(|line| line.strip_prefix("# ").unwrap_or(line));
    for (number, (runs, code)) in (1..).zip(blocks(lines)) {
        let origin = format!("example {number} of {}", path.display());
        examples.push_str(&format!(
            "example({origin:?}, {runs}, {{\n{code}example\n}}),\n"
        ));
    }
    Ok(())
}

/// Returns the Rust blocks in Markdown, and for each whether it is meant to run.
fn blocks<'a>(mut lines: impl Iterator<Item = &'a str>) -> Vec<(bool, String)> {
    let mut blocks = Vec::new();
    while let Some(language) = lines.find_map(|line| line.strip_prefix("```")) {
        let code = lines
            .by_ref()
            .take_while(|line| *line != "```")
            .flat_map(|line| [line, "\n"])
            .collect();
        if matches!(language, "" | "rust" | "no_run") {
            blocks.push((language != "no_run", code));
        }
    }
    blocks
}
