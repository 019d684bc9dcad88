//! Finds the libraries and roles that still name a function which a release removes.
//!
//! The catalog itself checks the schedules, and `live_data` looks for timers and messages.

use std::collections::BTreeSet;

use cirrus_auth::Rule;
use cirrus_catalog::{Reads, access, libraries};
use cirrus_proto::Failure;
use cirrus_proto::v1::{DefinitionKind, ReleaseCheck};

use crate::findings::Findings;
use crate::transition::{RunningCode, Transition};

/// Returns "library.function" for each function that can be called before, but not afterwards.
pub(crate) fn removed_functions(transition: &Transition<'_>) -> Result<BTreeSet<String>, Failure> {
    let mut removed = BTreeSet::new();
    for change in transition.plan.altered(DefinitionKind::Library) {
        let library = &change.name;
        let remaining = functions(transition.after, library, change.version_after)?;
        for function in functions(transition.before, library, change.version_before)? {
            if !remaining.contains(&function) {
                removed.insert(format!("{library}.{function}"));
            }
        }
    }
    Ok(removed)
}

fn functions(catalog: &dyn Reads, library: &str, version: u64) -> Result<Vec<String>, Failure> {
    if version == 0 {
        return Ok(Vec::new());
    }
    Ok(libraries::version(catalog, library, version)?
        .header
        .functions)
}

/// Returns the libraries of some functions, each once.
pub(crate) fn libraries_of(functions: &BTreeSet<String>) -> Vec<&str> {
    let names = functions.iter().filter_map(|name| name.split('.').next());
    BTreeSet::from_iter(names).into_iter().collect()
}

pub(crate) fn check(
    transition: &Transition<'_>,
    removed: &BTreeSet<String>,
    findings: &mut Findings,
) -> Result<(), Failure> {
    if removed.is_empty() {
        return Ok(());
    }

    transition.visit_running_code(&libraries_of(removed), &mut |code| {
        check_code(transition.after, &code, removed, findings)
    })?;

    for role in access(transition.after)?.roles.values() {
        for text in &role.rules {
            let rule = Rule::parse(text).map_err(Failure::internal)?;
            if let Some(function) = rule.named_function().filter(|name| removed.contains(name)) {
                let message = format!("the rule \"{text}\" names {function}, which goes");
                findings.refuse(
                    ReleaseCheck::References,
                    format!("role {}", role.name),
                    message,
                );
            }
        }
    }
    Ok(())
}

fn check_code(
    catalog: &dyn Reads,
    code: &RunningCode,
    removed: &BTreeSet<String>,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let mut dangling = Vec::from_iter(&code.constants.procedures);
    dangling.retain(|mention| removed.contains(&mention.name));
    for import in &code.constants.imports {
        if removed.contains(&import.name) && lacks_import(catalog, code, &import.name)? {
            dangling.push(import);
        }
    }

    for mention in dangling {
        let place = format!("{}:{}", code.header.name, mention.line);
        let message = format!("it uses {}, which goes", mention.name);
        findings.refuse(ReleaseCheck::References, place, message);
    }
    Ok(())
}

/// Whether the version to which the code is pinned is known to lack "library.function".
fn lacks_import(catalog: &dyn Reads, code: &RunningCode, import: &str) -> Result<bool, Failure> {
    let Some((library, function)) = import.split_once('.') else {
        return Ok(false);
    };
    let Some(pin) = code
        .header
        .requires
        .iter()
        .find(|pin| pin.written == library)
    else {
        return Ok(false);
    };

    // With declarations, a header lists only those, but `require` also returns the other functions.
    let required = libraries::version(catalog, library, pin.version)?;
    if required.header.declarations.is_empty() {
        Ok(!required
            .header
            .functions
            .iter()
            .any(|name| name == function))
    } else {
        Ok(!String::from_utf8_lossy(&required.source).contains(function))
    }
}
