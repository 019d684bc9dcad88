//! Applies `patches/` to Luau's virtual machine, and compiles the changed files.
//!
//! `mlua-sys` compiles all of Luau into archives. The linker gets our objects first, and so has no
//! reason to take the unpatched ones. If it did, it would fail with duplicate symbols.

mod patching;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use patching::{PATCHES, apply, patch_files};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The argument with which this script runs itself, in [`find_luau`].
const LIST_SOURCES: &str = "--list-sources";

fn main() -> Result<()> {
    if env::args().any(|argument| argument == LIST_SOURCES) {
        luau0_src::Build::new().build();
        return Ok(());
    }
    println!("cargo::rerun-if-changed={PATCHES}");

    // Clippy runs a copy of this script for itself, and links nothing.
    if cfg!(clippy) {
        return Ok(());
    }

    let output = PathBuf::from(env::var("OUT_DIR")?);
    let luau = find_luau(&output)?;
    let patched = output.join("patched");
    fs::create_dir_all(&patched)?;
    for entry in fs::read_dir(luau.join("VM/src"))? {
        let entry = entry?;
        fs::write(patched.join(entry.file_name()), fs::read(entry.path())?)?;
    }

    let mut changed = BTreeSet::new();
    for patch in patch_files()? {
        let file = patch_one_file(&patch, &patched)
            .map_err(|error| format!("{} does not apply: {error}", patch.display()))?;
        if file.extension().is_some_and(|extension| extension == "cpp") {
            changed.insert(file);
        }
    }
    compile(&luau, &changed)
}

/// Returns the directory of Luau's source. `luau0-src` only tells that to the compiler, so this
/// runs its build with the option that writes a rule for Make in place of each object.
fn find_luau(output: &Path) -> Result<PathBuf> {
    let listing = Command::new(env::current_exe()?)
        .arg(LIST_SOURCES)
        .env("LUAU_CXXFLAGS", "-MM -MG -nostdinc")
        .output()?;
    if !listing.status.success() {
        return Err(String::from_utf8_lossy(&listing.stderr).into());
    }

    for entry in fs::read_dir(output.join("luau-build"))? {
        let path = entry?.path();
        if !path.to_string_lossy().ends_with("lstate.o") {
            continue;
        }

        // The rule begins with "lstate.o: DIRECTORY/VM/src/lstate.cpp". Backslashes escape its
        // spaces and line breaks.
        let rule = fs::read_to_string(path)?.replace('\\', "");
        if let Some((_object, sources)) = rule.split_once(':')
            && let Some((directory, _headers)) = sources.split_once("/VM/src/lstate.cpp")
        {
            return Ok(directory.trim_start().into());
        }
    }
    Err("luau0-src has not compiled VM/src/lstate.cpp".into())
}

/// Changes the file in `directory` that a patch names, and returns the file's path.
fn patch_one_file(patch: &Path, directory: &Path) -> Result<PathBuf> {
    let text = fs::read_to_string(patch)?;
    let name = text.lines().find_map(|line| line.strip_prefix("+++ b/"));
    let file = directory.join(name.ok_or("it names no file")?);

    let source = apply(patch, &fs::read_to_string(&file)?)?;
    fs::write(&file, source)?;
    Ok(file)
}

/// Compiles the files with the options that `luau0-src` uses for the rest of Luau.
fn compile(luau: &Path, files: &BTreeSet<PathBuf>) -> Result<()> {
    let mut build = cc::Build::new();
    // Only the interpreter depends on this. All other files always have their assertions.
    // Those cost little, and are a second defence against users' code that finds a fault in Luau.
    if env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
        build.define("LUAU_ENABLE_ASSERT", None);
    }

    build
        .cpp(true)
        .cpp_link_stdlib(None)
        .std("c++17")
        .warnings(false)
        .define("LUAI_MAXCSTACK", "1000000")
        .define("LUA_VECTOR_SIZE", "3")
        .define("LUA_API", "extern \"C\"")
        .include(luau.join("Common/include"))
        .include(luau.join("VM/include"))
        .files(files)
        .link_lib_modifier("+whole-archive")
        .try_compile("cirrus_luau_patches")?;
    Ok(())
}
