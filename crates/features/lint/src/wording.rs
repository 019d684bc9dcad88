//! Turns the findings of a scan into warnings.

use std::collections::HashSet;

use cirrus_lua::sandbox::argument_count;
use cirrus_proto::counted;

use super::sandbox::{Sandbox, full_name};
use super::scan::{Finding, FindingKind};
use super::{WARNINGS_MAX, Warning};

/// Maximum length of a name in a message, in characters.
const NAME_CHARACTERS: usize = 64;

/// Returns warnings for the first [`WARNINGS_MAX`] findings, sorted by line. If there are more, the
/// last warning states how many.
pub(super) fn warnings(
    mut findings: Vec<Finding<'_>>,
    source: &[u8],
    sandbox: &Sandbox,
) -> Vec<Warning> {
    // The same mistake may occur several times in one line.
    let mut seen = HashSet::new();
    findings.retain(|finding| seen.insert(*finding));
    findings.sort_by_key(|finding| finding.line);
    let (shown, omitted) = findings.split_at(findings.len().min(WARNINGS_MAX));

    let source = String::from_utf8_lossy(source);
    let lines: Vec<&str> = source.split('\n').collect();
    let mut warnings: Vec<Warning> = shown
        .iter()
        .map(|finding| warning(finding, &lines, sandbox))
        .collect();
    // Only now are the columns known, and the lines in which unused variables are declared.
    warnings.sort_by_key(|warning| (warning.line, warning.column));

    if let Some(first) = omitted.first() {
        let message = format!("{} not shown", counted(omitted.len(), "further warning"));
        warnings.push(Warning {
            line: first.line,
            column: None,
            code: "more",
            message,
        });
    }
    warnings
}

/// Returns the warning for a finding, with its position in the source's `lines`.
fn warning(finding: &Finding<'_>, lines: &[&str], sandbox: &Sandbox) -> Warning {
    let name = subject(finding.kind);
    let line = match finding.kind {
        FindingKind::UnusedLocal { .. } => declaration_line(&name, finding.line, lines),
        _ => finding.line,
    };
    let line_text = lines.get(line.saturating_sub(1) as usize);

    Warning {
        line,
        column: line_text.and_then(|line_text| only_column(line_text, &name)),
        code: code(finding.kind),
        message: message(finding.kind, sandbox),
    }
}

/// Returns the name at which the warning's column points.
fn subject(kind: FindingKind<'_>) -> String {
    match kind {
        FindingKind::UnknownGlobal { name }
        | FindingKind::UnknownField { name, .. }
        | FindingKind::MethodCall { name, .. }
        | FindingKind::UnusedLocal { name } => text(name),
        FindingKind::UnusedResult { path } | FindingKind::ArgumentCount { path, .. } => {
            full_name(path)
        }
    }
}

fn code(kind: FindingKind<'_>) -> &'static str {
    match kind {
        FindingKind::UnknownGlobal { .. } => "unknown-global",
        FindingKind::UnknownField { .. } => "unknown-field",
        FindingKind::MethodCall { .. } => "method-call",
        FindingKind::UnusedResult { .. } => "unused-result",
        FindingKind::ArgumentCount { .. } => "argument-count",
        FindingKind::UnusedLocal { .. } => "unused-local",
    }
}

fn message(kind: FindingKind<'_>, sandbox: &Sandbox) -> String {
    match kind {
        FindingKind::UnknownGlobal { name } => {
            let hint = spelling_hint(name, &sandbox.names(None));
            format!("there is no global variable {}{hint}", shortened(name))
        }
        FindingKind::UnknownField { table, name } => {
            let hint = spelling_hint(name, &sandbox.names(Some(table)));
            format!("{} has no {}{hint}", shortened(table), shortened(name))
        }
        FindingKind::MethodCall { table, name } => {
            let table = text(table);
            let name = text(name);
            format!(
                "{table}:{name}(…) passes {table} as the first argument; write {table}.{name}(…)"
            )
        }
        FindingKind::UnusedResult { path } => {
            format!("the result of {} is not used", full_name(path))
        }
        FindingKind::ArgumentCount { path, count } => {
            let expected = sandbox
                .arguments(path)
                .map(argument_count)
                .unwrap_or_default();
            format!("{} takes {expected}, not {count}", full_name(path))
        }
        FindingKind::UnusedLocal { name } => format!(
            "local {} is never read; if that is intended, prefix the name with _",
            shortened(name)
        ),
    }
}

/// Returns the line of a local variable's declaration. `line` may be later, since it is where the
/// initial value ends.
fn declaration_line(name: &str, line: u32, lines: &[&str]) -> u32 {
    let up_to_line = &lines[..lines.len().min(line as usize)];
    let declares_name =
        |text: &&str| text.contains("local") && word_offsets(text, name).next().is_some();
    match up_to_line.iter().rposition(declares_name) {
        Some(index) => index as u32 + 1,
        None => line,
    }
}

/// Returns the column of a name, if the line contains it exactly once.
fn only_column(line: &str, name: &str) -> Option<u32> {
    let mut offsets = word_offsets(line, name);
    let offset = offsets.next()?;
    if offsets.next().is_some() {
        return None;
    }
    Some(line[..offset].chars().count() as u32 + 1)
}

/// Returns the byte offsets in a line at which the name is a whole word.
fn word_offsets<'t>(line: &'t str, name: &'t str) -> impl Iterator<Item = usize> + 't {
    let offsets = line.match_indices(name).map(|(offset, _)| offset);
    offsets.filter(move |&offset| {
        let before = &line[..offset];
        let after = &line[offset + name.len()..];
        !before.ends_with(is_word_character) && !after.starts_with(is_word_character)
    })
}

fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Returns a name as text, cut to [`NAME_CHARACTERS`].
fn shortened(name: &[u8]) -> String {
    text(name).chars().take(NAME_CHARACTERS).collect()
}

/// Returns the end of a message that suggests the most similar known name. Empty if none is
/// similar.
fn spelling_hint(name: &[u8], known_names: &[&[u8]]) -> String {
    let Ok(name) = std::str::from_utf8(name) else {
        return String::new();
    };
    if name.len() > NAME_CHARACTERS {
        return String::new();
    }

    // Of equally near names, the first in the alphabet wins.
    let nearest = known_names
        .iter()
        .filter_map(|known| std::str::from_utf8(known).ok())
        .map(|known| (strsim::osa_distance(name, known), known))
        .min();

    // Allow one wrong letter, or two in a longer name.
    let distance_max = if name.len() < 6 { 1 } else { 2 };
    match nearest {
        Some((distance, known)) if distance <= distance_max => format!("; did you mean {known}?"),
        _ => String::new(),
    }
}
