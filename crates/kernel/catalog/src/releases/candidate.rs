//! Loads the release that a shadow tries, so that calls can run it.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_kv::{Overlay, View};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::definition::Value;
use cirrus_proto::internal::v1::{Definition, StoredAccess, StoredCandidate, StoredSchema};
use cirrus_proto::v1::{DefinitionKind, ReleasePlan};

use super::shadows::candidate_key;
use crate::reads::{Committed, Reads, decode};
use crate::runnable::Runnable;
use crate::{libraries, schemas};

/// The definitions that a release would put in place of the active ones.
pub struct Candidate {
    /// The libraries whose calls are compared; `None` for those that the release removes.
    libraries: BTreeMap<String, Option<Arc<Runnable>>>,
    /// The schemas that it adds or changes.
    pub schemas: Vec<StoredSchema>,
    rights: Vec<Definition>,
}

impl Candidate {
    /// Loads the candidate of the shadow with this plan from a snapshot of the catalog.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND if a version that it requires has been deleted since; INTERNAL.
    pub fn load(catalog: &dyn View, plan: &ReleasePlan) -> Result<Self, Failure> {
        let Some(stored) = Committed(catalog).get(&candidate_key(&plan.project))? else {
            return Err(Failure::bug("a running shadow has no candidate"));
        };
        let stored: StoredCandidate = decode("candidate", stored)?;
        let mut overlay = Overlay::new();
        overlay.push(0, &stored.effects);
        let view = overlay.over(catalog);
        let after = Committed(&view);

        let mut runnables = BTreeMap::new();
        for name in stored.libraries {
            let library = libraries::find(&after, &name)?.filter(|library| !library.is_removed());
            let runnable = library.map(|library| Runnable::new(&after, library.versioned));
            runnables.insert(name, runnable.transpose()?);
        }

        let mut altered_schemas = Vec::new();
        for change in plan.altered(DefinitionKind::Schema) {
            altered_schemas.push(schemas::required(&after, &change.name)?);
        }
        Ok(Candidate {
            libraries: runnables,
            schemas: altered_schemas,
            rights: stored.rights,
        })
    }

    /// Whether the calls of this library are compared.
    pub fn concerns(&self, library: &str) -> bool {
        self.libraries.contains_key(library)
    }

    /// Returns the version of a library that it [concerns](Self::concerns). Fails with
    /// LIBRARY_NOT_FOUND if the release removes it.
    pub fn runnable(&self, library: &str) -> Result<Arc<Runnable>, Failure> {
        let runnable = self.libraries.get(library).cloned().flatten();
        runnable.ok_or_else(|| libraries::library_not_found(library))
    }

    /// Returns the rights that the cluster would have after the release.
    pub fn rights_after(&self, mut access: StoredAccess) -> StoredAccess {
        for definition in &self.rights {
            let name = definition.name.clone();
            match definition.value.clone() {
                Some(Value::Role(role)) => {
                    access.roles.insert(name, role);
                }
                Some(Value::LibraryRoles(roles)) => {
                    access.libraries.insert(name, roles);
                }
                _ if definition.kind() == DefinitionKind::Role => {
                    access.roles.remove(&name);
                }
                _ => {
                    access.libraries.remove(&name);
                }
            }
        }
        access
    }
}
