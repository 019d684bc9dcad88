//! Finds the libraries and roles that still name a function which a release removes. Also
//! warns of calls of functions that a module does not have.
//!
//! The catalog itself checks the schedules, and `live_data` looks for timers and messages.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_auth::Rule;
use cirrus_catalog::{Reads, access, libraries};
use cirrus_lua::modules::required_path;
use cirrus_lua_extensions::EXTENSIONS;
use cirrus_proto::Failure;
use cirrus_proto::v1::{DefinitionKind, Library, ReleaseChange, ReleaseCheck};

use crate::findings::Findings;
use crate::transition::{RunningCode, Transition};

/// Returns "library.function" for each function that can be called before, but not afterwards.
pub(crate) fn removed_functions(transition: &Transition<'_>) -> Result<BTreeSet<String>, Failure> {
    let mut removed = BTreeSet::new();
    for change in transition.plan.altered(DefinitionKind::Library) {
        let library = &change.name;
        let remaining = functions(transition.after, library, change.version_after)?;
        for function in functions_before(transition, change)? {
            if !remaining.contains(&function) {
                removed.insert(format!("{library}.{function}"));
            }
        }
    }
    Ok(removed)
}

/// Includes those of the library's canary, which a new version ends.
fn functions_before(
    transition: &Transition<'_>,
    change: &ReleaseChange,
) -> Result<Vec<String>, Failure> {
    let catalog = transition.before;
    let mut callable = functions(catalog, &change.name, change.version_before)?;
    if change.version_before != 0 {
        let canary_version = libraries::active(catalog, &change.name)?
            .activation
            .canary_version;
        callable.extend(functions(catalog, &change.name, canary_version)?);
    }
    Ok(callable)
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
    let mut lost_exports = LostExports {
        transition,
        by_library: BTreeMap::new(),
        in_modules: BTreeMap::new(),
    };
    transition.visit_running_code(&libraries_of(removed), &mut |code| {
        check_code(&code, removed, &mut lost_exports, findings)
    })?;
    if removed.is_empty() {
        return Ok(());
    }

    for role in access(transition.after)?.roles.values() {
        for text in &role.rules {
            let rule = Rule::parse(text).map_err(Failure::internal)?;
            if let Some(function) = rule.named_function().filter(|name| removed.contains(name)) {
                let message =
                    format!("the rule \"{text}\" names {function}, which this release removes");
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
    code: &RunningCode,
    removed: &BTreeSet<String>,
    lost_exports: &mut LostExports<'_>,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let mut dangling = Vec::from_iter(&code.constants.procedures);
    dangling.retain(|mention| removed.contains(&mention.name));
    for import in &code.constants.imports {
        if lost_exports.has(code, &import.name)? {
            dangling.push(import);
        }
    }

    // This is only a warning, since a metatable or a call may still supply the field.
    for call in &code.constants.missing_functions {
        let is_refused = dangling.iter().any(|mention| mention.name == call.name);
        if code.is_activated && !is_refused {
            findings.warn(format!(
                "{}:{}: the code calls {}, which that module does not define",
                code.path, call.line, call.name
            ));
        }
    }

    for mention in dangling {
        let place = format!("{}:{}", code.path, mention.line);
        let message = format!("the code uses {}, which this release removes", mention.name);
        findings.refuse(ReleaseCheck::References, place, message);
    }
    Ok(())
}

/// The functions that `require` has given before the release, and no longer does.
struct LostExports<'a> {
    transition: &'a Transition<'a>,
    /// Only for the libraries that were asked for, since finding out runs their code.
    by_library: BTreeMap<String, Vec<String>>,
    /// The same for the modules that each library carries, as "path.function".
    in_modules: BTreeMap<String, Vec<String>>,
}

impl LostExports<'_> {
    /// Whether the code imports a function that the release removes.
    fn has(&mut self, code: &RunningCode, import: &str) -> Result<bool, Failure> {
        let Some((written, function)) = import.rsplit_once('.') else {
            return Ok(false);
        };
        let Some(path) = required_path(&code.path, written) else {
            return Ok(false);
        };

        if code.header.modules.contains(&path) {
            self.module_has_lost(&code.header, &format!("{path}.{function}"))
        } else {
            self.library_has_lost(code, &path, function)
        }
    }

    /// Whether a library's modules have this "path.function" before the release, but not in the
    /// version with this header.
    fn module_has_lost(&mut self, header: &Library, function: &str) -> Result<bool, Failure> {
        let transition = self.transition;
        let library = &header.name;
        let change = transition
            .plan
            .altered(DefinitionKind::Library)
            .find(|change| change.name == *library && change.version_after == header.version);
        let Some(change) = change.filter(|change| change.version_before != 0) else {
            return Ok(false);
        };

        if !self.in_modules.contains_key(library) {
            let functions_in = |catalog: &dyn Reads, version: u64| {
                libraries::inspect_version(catalog, library, version, transition.limits, EXTENSIONS)
                    .map(|inspected| inspected.module_functions)
            };
            let remaining = functions_in(transition.after, change.version_after)?;
            let mut lost = functions_in(transition.before, change.version_before)?;
            lost.retain(|name| !remaining.contains(name));
            self.in_modules.insert(library.clone(), lost);
        }
        Ok(self.in_modules[library].iter().any(|name| name == function))
    }

    /// Whether the code is pinned to a version of `library` that has lost this function.
    fn library_has_lost(
        &mut self,
        code: &RunningCode,
        library: &str,
        function: &str,
    ) -> Result<bool, Failure> {
        let Transition {
            before,
            after,
            plan,
            limits,
            ..
        } = *self.transition;
        let pin = code
            .header
            .requires
            .iter()
            .find(|pin| pin.name == library && !pin.names_version());
        let change = plan
            .altered(DefinitionKind::Library)
            .find(|change| change.name == library);
        let (Some(pin), Some(change)) = (pin, change) else {
            return Ok(false);
        };
        if pin.version != change.version_after || change.version_before == 0 {
            return Ok(false);
        }

        if !self.by_library.contains_key(library) {
            let remaining =
                libraries::exports(after, library, change.version_after, limits, EXTENSIONS)?;
            let mut lost =
                libraries::exports(before, library, change.version_before, limits, EXTENSIONS)?;
            lost.retain(|name| !remaining.contains(name));
            self.by_library.insert(library.to_owned(), lost);
        }
        Ok(self.by_library[library].iter().any(|name| name == function))
    }
}
