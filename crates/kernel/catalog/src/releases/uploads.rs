//! Stores and activates the libraries of a release, each after those that it requires.
//!
//! A version is pinned to the versions that it requires, and carries its modules. So a library also
//! gets a new version if only one of those has changed.

use std::cell::Cell;
use std::collections::BTreeMap;

use cirrus_kv::Transaction;
use cirrus_lua::sandbox::library_invalid;
use cirrus_lua::{Extensions, inspect_in_project};
use cirrus_proto::Failure;
use cirrus_proto::v1::{DefinitionKind, Library, SourceFile, UploadLibraryRequest};

use super::Budget;
use super::definitions::blame;
use super::project_code::ProjectCode;
use crate::libraries::{self, library_not_found};
use crate::library_changes::{resolve_requirement, store_version};

/// Uploads the libraries that differ from their active versions. Returns a remark for people about
/// each, by its name. Most are empty.
pub(super) fn upload_changed(
    code: &ProjectCode,
    version: u32,
    author: &str,
    extensions: Extensions,
    budget: Budget,
    transaction: &mut Transaction<'_>,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut uploads = Uploads {
        code,
        pending: code
            .libraries
            .iter()
            .map(|file| (file.name.as_str(), file))
            .collect(),
        version,
        author,
        extensions,
        transaction,
    };
    let mut details = BTreeMap::new();

    // Each library here waits for the next one.
    let mut waiting: Vec<&SourceFile> = Vec::new();
    while let Some(file) = waiting.pop().or_else(|| uploads.any_pending()) {
        budget.check()?;
        let in_library = |failure| blame(DefinitionKind::Library, &file.name, failure);
        match uploads.attempt(file).map_err(in_library)? {
            Attempt::Done { detail } => {
                uploads.pending.remove(file.name.as_str());
                details.insert(file.name.clone(), detail);
            }
            Attempt::WaitsFor(required) => {
                waiting.push(file);
                check_no_cycle(&waiting, required).map_err(in_library)?;
                waiting.push(required);
            }
        }
    }
    Ok(details)
}

struct Uploads<'a, 'v> {
    code: &'a ProjectCode,
    /// The release's libraries that have not been dealt with, by name.
    pending: BTreeMap<&'a str, &'a SourceFile>,
    /// The number of the new versions.
    version: u32,
    author: &'a str,
    extensions: Extensions,
    transaction: &'a mut Transaction<'v>,
}

enum Attempt<'a> {
    Done {
        detail: String,
    },
    /// The library requires this one, which must come first.
    WaitsFor(&'a SourceFile),
}

impl<'a> Uploads<'a, '_> {
    fn any_pending(&self) -> Option<&'a SourceFile> {
        self.pending.values().next().copied()
    }

    fn attempt(&mut self, file: &SourceFile) -> Result<Attempt<'a>, Failure> {
        let Some(active) = libraries::find(self.transaction, &file.name)? else {
            return self.upload(file, String::new());
        };

        let header = &active.versioned.header;
        let changed_files = self.code.changed_files(header, self.transaction)?;
        let mut detail = String::new();
        if !changed_files.is_empty() {
            detail = format!("requires {}, which changed", changed_files.join(", "));
        } else if active.versioned.source == file.source {
            let mut required = header.requires.iter().filter(|pin| !pin.names_version());
            if let Some(first) = required.find_map(|pin| self.pending.get(pin.name.as_str())) {
                return Ok(Attempt::WaitsFor(first));
            }

            let Some(outdated) = self.outdated_requirement(header)? else {
                return Ok(Attempt::Done {
                    detail: String::new(),
                });
            };
            detail = format!("requires {outdated}, which changed");
        }
        self.upload(file, detail)
    }

    /// Returns a library that a version requires without a number, and that has another active
    /// version by now.
    fn outdated_requirement(&self, header: &Library) -> Result<Option<String>, Failure> {
        for pin in header.requires.iter().filter(|pin| !pin.names_version()) {
            let required = libraries::active(self.transaction, &pin.name)?;
            if required.activation.active_version != pin.version {
                return Ok(Some(pin.name.clone()));
            }
        }
        Ok(None)
    }

    /// Stores a new version, unless it turns out to require a pending library.
    fn upload(&mut self, file: &SourceFile, detail: String) -> Result<Attempt<'a>, Failure> {
        let request = UploadLibraryRequest {
            name: file.name.clone(),
            source: file.source.clone(),
            uploaded_by: self.author.to_owned(),
            version: self.version,
            ..Default::default()
        };

        // Only running a source shows what it requires.
        let awaited = Cell::new(None);
        let resolve = |name: &str, version: Option<u64>| {
            if version.is_none()
                && let Some(required) = self.pending.get(name)
            {
                awaited.set(Some(*required));
                return Err(library_not_found(name));
            }
            resolve_requirement(&request, name, version, self.transaction)
        };
        let limits = self.transaction.limits();
        let inspected = inspect_in_project(
            &file.name,
            &file.source,
            limits,
            self.extensions,
            &resolve,
            &|path| self.code.find_file(path),
        );
        if let Some(required) = awaited.get() {
            return Ok(Attempt::WaitsFor(required));
        }

        store_version(&request, inspected?, self.transaction)?;
        Ok(Attempt::Done { detail })
    }
}

fn check_no_cycle(waiting: &[&SourceFile], required: &SourceFile) -> Result<(), Failure> {
    let name = &required.name;
    let Some(start) = waiting.iter().position(|file| file.name == *name) else {
        return Ok(());
    };

    let chain: Vec<&str> = waiting[start..]
        .iter()
        .map(|file| file.name.as_str())
        .collect();
    let problem = format!(
        "{name} requires itself: {} → {name}; remove one of these require calls",
        chain.join(" → ")
    );
    Err(library_invalid(name, problem, None))
}
