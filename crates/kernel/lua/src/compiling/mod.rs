//! Compiles users' sources, and keeps the compiler's time and memory in proportion to their length
//! where it can.
//!
//! Luau's compiler cannot be interrupted, and a short source can keep it busy for seconds or fill
//! the node's memory in three ways:
//! - At optimisation level 2 it inlines functions, five levels deep. Cirrus never requests that
//!   level for users' sources, but a source can: with a comment like `--!optimize 2`, which this
//!   module disables, or with the attribute `@native`, which it refuses.
//! - From level 1 on it joins constants (`"a" .. "b"`) during compilation, into strings of up to
//!   4 KiB. A source with more than [`JOINS_MAX`] joins is compiled at level 0, so that the strings
//!   are joined at run time, within a call's limits.
//! - From level 1 on it also hashes a constant string again at each use. Beyond
//!   [`HASHED_BYTES_MAX`], a source is compiled at level 0, too.
//!
//! Names that were chosen to collide in the compiler's hash tables still take quadratic time. The
//! watchdog of `cirrus-guarded-stack` ends that.
//!
//! ```text
//! source ─► shape.rs ─► Luau's compiler, on the large stack ─► chunk.rs ─► safepoints.rs ─► bytecode
//! ```

pub(crate) mod chunk;
pub(crate) mod instruction;
pub(crate) mod requires;
mod safepoints;
mod shape;

use memchr::memmem;
use mlua::chunk::Compiler;

pub use self::safepoints::Safepoints;
use self::shape::{DEPTH_MAX, Shape, TooDeep};

/// Maximum number of places in a source that may join strings during compilation. In total, they
/// produce at most 4 MiB.
const JOINS_MAX: usize = 1024;
/// Constants in strings with embedded expressions are joined whatever their size. They may produce
/// this much at most.
const EMBEDDED_BYTES_MAX: usize = 16 << 20;
/// Maximum length of a source's longest string, times the number of words that might name it.
const HASHED_BYTES_MAX: usize = 256 << 20;

/// Luau obeys comments such as `--!optimize 2` only before the first statement. Inserting this
/// empty statement before the source's first line therefore disables them. It compiles to nothing.
const NO_DIRECTIVES: &[u8] = b"do end ";

/// The compiler's settings.
#[derive(Clone, Copy, Debug)]
pub struct Levels {
    /// The optimisation level, 0 or 1.
    pub optimization: u8,
    /// How often the code checks its time.
    pub safepoints: Safepoints,
}

/// Compiles a source to Luau's bytecode. Fails with a syntax error if Luau or this module refuses
/// the source.
pub fn bytecode(source: &[u8], levels: Levels) -> mlua::Result<Vec<u8>> {
    // With this attribute, the compiler would inline functions, which can fill the memory.
    if let Some(position) = native_attribute(source) {
        let problem = "@native is not supported, nor are strings and comments that contain it; \
                       remove that text from the source";
        return Err(refusal(source, position, problem));
    }
    let shape = shape::measure(source).map_err(|TooDeep { position }| {
        let problem = format!(
            "the expression is more than {DEPTH_MAX} operations deep; split the expression with \
             local variables"
        );
        refusal(source, position, &problem)
    })?;

    let optimization = if is_slow_to_optimize(source, &shape) {
        0
    } else {
        levels.optimization
    };
    let compiled = run_compiler(source, optimization)?;
    safepoints::insert(&compiled, levels.safepoints)
}

/// Whether joining and hashing the source's constants could take the compiler too much time or
/// memory.
fn is_slow_to_optimize(source: &[u8], shape: &Shape) -> bool {
    if joins(source) > JOINS_MAX || embedded_bytes(source) > EMBEDDED_BYTES_MAX {
        return true;
    }

    // Each word might name the longest string, which is hashed again at each use.
    let hashed_bytes = shape.longest_string_bytes * shape.words;
    hashed_bytes > HASHED_BYTES_MAX
}

/// Runs Luau's compiler at this level of optimisation, whatever the source's comments ask for.
fn run_compiler(source: &[u8], optimization: u8) -> mlua::Result<Vec<u8>> {
    // Omit type information, since only native code would use it. Debug level 1 preserves the lines
    // and names that errors contain.
    let compiler = Compiler::new()
        .set_optimization_level(optimization)
        .set_debug_level(1)
        .set_type_info_level(0);
    // A direct call of the built-in function would bypass its replacement in the prelude.
    let compiler = compiler.set_disabled_builtins(["tonumber"]);

    cirrus_guarded_stack::run(|| {
        if has_directives(source) {
            compiler.compile([NO_DIRECTIVES, source].concat())
        } else {
            compiler.compile(source)
        }
    })
}

/// Returns the number of the line that contains the byte at `position`, counted from 1.
pub(crate) fn line_number(source: &[u8], position: usize) -> usize {
    1 + memchr::memchr_iter(b'\n', &source[..position]).count()
}

/// Returns a syntax error in the form of Luau's own, for a problem at this position.
fn refusal(source: &[u8], position: usize, problem: &str) -> mlua::Error {
    let line = line_number(source, position);
    mlua::Error::SyntaxError {
        message: format!("{line}: {problem}"),
        incomplete_input: false,
    }
}

fn has_directives(source: &[u8]) -> bool {
    ["--!optimize", "--!native"]
        .iter()
        .any(|directive| memmem::find(source, directive.as_bytes()).is_some())
}

/// Returns the position of the attribute `@native`, which can also be written as `@[native]`. Also
/// finds it in strings and comments.
fn native_attribute(source: &[u8]) -> Option<usize> {
    if let Some(position) = memmem::find(source, b"@native") {
        return Some(position);
    }

    // The list is not parsed, so any later "native" counts.
    let list_start = memmem::find(source, b"@[")?;
    let offset = memmem::find(&source[list_start..], b"native")?;
    Some(list_start + offset)
}

/// Returns an upper bound on the number of `..` operators and strings with embedded expressions.
fn joins(source: &[u8]) -> usize {
    // Only a run of exactly two dots is the operator; three stand for further arguments.
    let operators = source
        .split(|&byte| byte != b'.')
        .filter(|dots| dots.len() == 2)
        .count();
    let backticks = memchr::memchr_iter(b'`', source).count();
    operators + backticks / 2
}

/// Returns an upper bound on what embedded expressions can add: each begins with a brace, and may
/// name a constant as long as the source.
fn embedded_bytes(source: &[u8]) -> usize {
    let Some(first_backtick) = memchr::memchr(b'`', source) else {
        return 0;
    };
    let last_backtick = memchr::memrchr(b'`', source).unwrap_or(first_backtick);

    let braces = memchr::memchr_iter(b'{', &source[first_backtick..last_backtick]).count();
    braces * source.len()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const LEVELS: Levels = Levels {
        optimization: 1,
        safepoints: Safepoints::Sparse,
    };

    fn filled(mut source: String, piece: impl Fn(usize) -> String) -> String {
        for piece in (0..20_000).map(piece) {
            source += &piece;
        }
        source
    }

    /// Without the limit on joins, the bytecode took up 64 MB.
    #[test]
    fn constants_are_not_joined_by_the_thousand() {
        for piece in ["a..", "`{a}` .. "] {
            let head = format!("local a = {:?} local t = {{", "x".repeat(4000));
            let source = filled(head, |number| format!("{piece}'{number}',")) + "}";
            let compiled = bytecode(source.as_bytes(), LEVELS).unwrap();
            assert!(compiled.len() < 4_000_000, "{} bytes", compiled.len());
        }
    }

    #[test]
    fn a_long_constant_is_not_embedded_by_the_hundred() {
        let source = format!(
            "local a = {:?} return `{}`",
            "x".repeat(200_000),
            "{a}".repeat(200)
        );
        assert!(bytecode(source.as_bytes(), LEVELS).unwrap().len() < 400_000);
    }

    /// With inlining, compiling this used 16 GB.
    #[test]
    fn functions_are_not_copied_into_each_other() {
        let mut chain = "local function f0() return g end\n".to_owned();
        for depth in 1..6 {
            let calls = format!("f{}() ", depth - 1).repeat(8);
            chain += &format!("local function f{depth}() {calls} end\n");
        }
        for directives in [
            "--!optimize 2\n",
            "--!native\n",
            "-- a comment\n--!strict\n  --!optimize 2 \n",
        ] {
            let source = filled(format!("{directives}{chain}"), |_| "f5() ".to_owned());
            let compiled = bytecode(source.as_bytes(), LEVELS).unwrap();
            assert!(compiled.len() < 4_000_000, "{} bytes", compiled.len());
        }
        for attribute in ["@native", "@[native]", "@[deprecated, native]"] {
            let refused = bytecode(
                format!("{chain}\n{attribute} function f() end").as_bytes(),
                LEVELS,
            )
            .unwrap_err();
            assert!(
                refused.to_string().contains("8: @native is not supported"),
                "{refused}"
            );
        }
    }

    #[test]
    fn joins_are_counted() {
        for (source, count) in [
            ("a .. b..c", 2),
            ("...", 0),
            ("f(...) .. 'x'", 1),
            ("`a{b}` .. `c`", 3),
            ("a.b", 0),
        ] {
            assert_eq!(joins(source.as_bytes()), count, "{source}");
        }
    }
}
