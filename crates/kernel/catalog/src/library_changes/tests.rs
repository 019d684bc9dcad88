#![allow(clippy::unwrap_used)]
use cirrus_kv::MemoryShard;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::{ChangeRelease, RollBackRelease};
use cirrus_proto::limits::Limits;
use prost::Message as _;

use super::super::libraries::{active, libraries, required, version_for, versions};
use super::super::reads::Committed;
use super::super::releases::single_files::upload;
use super::super::releases::{self, Budget, RELEASES_KEPT};
use super::*;

/// Shard 0, which holds the catalog, in memory.
struct Catalog {
    memory: MemoryShard,
}

impl Catalog {
    fn new() -> Self {
        Catalog {
            memory: MemoryShard::starting_at(1_000_000, Limits::DEFAULT),
        }
    }

    /// Uploads a version. Returns its number, and that of the active version.
    fn upload(
        &mut self,
        name: &str,
        source: &str,
        stage_only: bool,
    ) -> Result<(u64, u64), Failure> {
        self.upload_pinned(name, source, stage_only, &[])
    }

    fn upload_pinned(
        &mut self,
        name: &str,
        source: &str,
        stage_only: bool,
        pins: &[(&str, u64)],
    ) -> Result<(u64, u64), Failure> {
        let pins = pins.iter().map(|&(name, version)| v1::LibraryPin {
            name: name.to_owned(),
            version,
        });
        let request = v1::UploadLibraryRequest {
            name: name.to_owned(),
            source: source.to_owned().into(),
            stage_only,
            uploaded_by: "ada".to_owned(),
            pins: pins.collect(),
            ..Default::default()
        };
        match self
            .memory
            .try_run(|transaction| upload(&request, transaction, &[]))?
        {
            reply::Kind::UploadLibrary(response) => {
                let v1::UploadLibraryResponse {
                    library,
                    activation,
                    ..
                } = *response;
                Ok((library.unwrap().version, activation.unwrap().active_version))
            }
            other => panic!("{other:?}"),
        }
    }

    fn activate(&mut self, name: &str, version: u32, canary_percent: u32) -> Result<(), Failure> {
        let request = v1::UploadLibraryRequest {
            name: name.to_owned(),
            version,
            canary_percent,
            ..Default::default()
        };
        self.memory
            .try_run(|transaction| upload(&request, transaction, &[]))
            .map(drop)
    }

    /// Returns the version that is active afterwards.
    fn rollback(&mut self, name: &str) -> Result<u64, Failure> {
        let request = RollBackRelease {
            project: name.to_owned(),
            from_release: 0,
        };
        let command = ChangeRelease {
            change: Some(Change::RollBack(request)),
            ..ChangeRelease::default()
        };
        let budget = Budget::begin(std::time::Duration::MAX);
        self.memory.try_run(|transaction| {
            releases::apply(&command, transaction, &crate::WithoutSql, &[], budget)?;
            Ok(active(transaction, name)?.activation.active_version)
        })
    }

    fn delete(&mut self, name: &str, version: u64) -> Result<bool, Failure> {
        let request = v1::DeleteLibraryRequest {
            name: name.to_owned(),
            version,
            request_id: None,
        };
        match self
            .memory
            .try_run(|transaction| delete(&request, transaction))?
        {
            reply::Kind::DeleteLibrary(response) => Ok(response.deleted),
            other => panic!("{other:?}"),
        }
    }

    fn running(&self, name: &str, key: &str) -> u64 {
        let activation = active(&Committed(&self.memory.view), name)
            .unwrap()
            .activation;
        version_for(name, &activation, key.as_bytes())
    }

    fn versions(&self, name: &str) -> Vec<u64> {
        let listed = versions(&Committed(&self.memory.view), name).unwrap();
        listed
            .versions
            .iter()
            .map(|library| library.version)
            .collect()
    }

    fn source(&self, name: &str, number: u64) -> Result<String, Failure> {
        let found = version(&Committed(&self.memory.view), name, number)?;
        Ok(String::from_utf8(found.source.to_vec()).unwrap())
    }
}

const SOURCE: &str = "function f() end";

fn reason<T: std::fmt::Debug>(outcome: Result<T, Failure>) -> Reason {
    outcome.unwrap_err().reason
}

#[test]
fn versions_are_kept_and_uploads_activate_unless_told_otherwise() {
    let mut catalog = Catalog::new();
    assert_eq!(catalog.upload("a", "function one() end", false), Ok((1, 1)));
    assert_eq!(catalog.upload("a", "function two() end", true), Ok((2, 1)));
    assert_eq!(catalog.running("a", "k"), 1);
    assert_eq!(
        catalog.upload("a", "function three() end", false),
        Ok((3, 3))
    );
    assert_eq!(
        (catalog.running("a", "k"), catalog.versions("a")),
        (3, vec![1, 2, 3])
    );
    assert_eq!(catalog.source("a", 2).unwrap(), "function two() end");
    assert_eq!(reason(catalog.source("a", 4)), Reason::LibraryNotFound);
    assert_eq!(reason(catalog.source("b", 1)), Reason::LibraryNotFound);
    let listed = versions(&Committed(&catalog.memory.view), "a").unwrap();
    let library = &listed.versions[1];
    assert_eq!(
        (library.functions.as_slice(), library.uploaded_by.as_str()),
        (&["two".to_owned()][..], "ada")
    );
    assert_eq!(
        (library.uploaded_at_ms, library.sha256.len()),
        (1_000_000, 64)
    );
    // The first version of a library becomes active even if it is only staged, since calls have no
    // other version to run.
    assert_eq!(catalog.upload("b", SOURCE, true), Ok((1, 1)));
    assert_eq!(
        libraries(&Committed(&catalog.memory.view))
            .unwrap()
            .libraries
            .len(),
        2
    );
}

#[test]
fn rollbacks_undo_activations_one_by_one() {
    let mut catalog = Catalog::new();
    for _ in 0..3 {
        catalog.upload("a", SOURCE, false).unwrap();
    }
    catalog.activate("a", 1, 0).unwrap();
    assert_eq!(catalog.rollback("a"), Ok(3));
    assert_eq!(catalog.rollback("a"), Ok(2));
    assert_eq!(catalog.rollback("a"), Ok(1));
    assert_eq!(catalog.running("a", "k"), 1);
    assert_eq!(reason(catalog.rollback("b")), Reason::NothingToRollBack);
    // The activation was release 4, and no number is used twice.
    assert_eq!(catalog.upload("a", SOURCE, false), Ok((5, 5)));
    // Only a limited number of releases are remembered.
    for _ in 0..RELEASES_KEPT + 5 {
        catalog.upload("a", SOURCE, false).unwrap();
    }
    for _ in 0..RELEASES_KEPT {
        catalog.rollback("a").unwrap();
    }
    assert_eq!(reason(catalog.rollback("a")), Reason::NothingToRollBack);
}

#[test]
fn no_rollback_returns_to_the_oldest_version_of_an_import() {
    let mut catalog = Catalog::new();
    for version in [2, 3, 5] {
        let request = v1::UploadLibraryRequest {
            name: "a".to_owned(),
            source: SOURCE.into(),
            stage_only: true,
            is_import: true,
            version,
            ..Default::default()
        };
        catalog
            .memory
            .try_run(|transaction| upload(&request, transaction, &[]))
            .unwrap();
    }
    catalog.activate("a", 5, 0).unwrap();
    catalog.upload("a", SOURCE, false).unwrap();

    assert_eq!(catalog.rollback("a"), Ok(5));
    assert_eq!(reason(catalog.rollback("a")), Reason::NothingToRollBack);
}

#[test]
fn an_importer_that_cannot_release_a_version_stores_none() {
    let mut catalog = Catalog::new();
    let request = v1::UploadLibraryRequest {
        name: "a".to_owned(),
        source: SOURCE.into(),
        stage_only: true,
        version: 1,
        ..Default::default()
    };

    let outcome = catalog
        .memory
        .try_run(|transaction| upload(&request, transaction, &[]));

    assert_eq!(reason(outcome), Reason::InvalidField);
    assert_eq!(reason(catalog.activate("a", 1, 0)), Reason::LibraryNotFound);
}

#[test]
fn a_canary_gets_its_share_of_the_keys_and_each_key_one_version() {
    let mut catalog = Catalog::new();
    catalog.upload("a", SOURCE, false).unwrap();
    catalog.upload("a", SOURCE, true).unwrap();
    catalog.activate("a", 2, 20).unwrap();
    let keys: Vec<String> = (0..2000).map(|number| format!("key{number}")).collect();
    let share = |catalog: &Catalog| {
        keys.iter()
            .filter(|key| catalog.running("a", key) == 2)
            .count()
    };
    let with_canary = share(&catalog);
    assert!(
        (300..500).contains(&with_canary),
        "20 % of 2000: {with_canary}"
    );
    assert_eq!(share(&catalog), with_canary);
    // If the canary gets a larger share, no key returns to the old version.
    let before: Vec<_> = keys
        .iter()
        .filter(|key| catalog.running("a", key) == 2)
        .collect();
    catalog.activate("a", 2, 50).unwrap();
    assert!(before.iter().all(|key| catalog.running("a", key) == 2));
    // Keys with the same hash tag run the same version.
    let tagged: Vec<_> = (0..50)
        .map(|number| catalog.running("a", &format!("{{ada}}.{number}")))
        .collect();
    assert!(
        tagged.windows(2).all(|pair| pair[0] == pair[1]),
        "{tagged:?}"
    );
    assert_eq!(catalog.rollback("a"), Ok(1));
    assert_eq!(share(&catalog), 0);
    catalog.activate("a", 2, 50).unwrap();
    catalog.activate("a", 2, 0).unwrap();
    assert_eq!(share(&catalog), keys.len());
    assert_eq!(
        catalog.rollback("a"),
        Ok(1),
        "what was active beside the canary"
    );
    assert_eq!(reason(catalog.activate("a", 1, 10)), Reason::InvalidField);
    assert_eq!(
        reason(catalog.activate("a", 3, 10)),
        Reason::LibraryNotFound
    );
}

#[test]
fn what_is_in_use_cannot_be_deleted() {
    let mut catalog = Catalog::new();
    for _ in 0..4 {
        catalog.upload("text", SOURCE, false).unwrap();
    }
    catalog.activate("text", 3, 10).unwrap();
    catalog
        .upload(
            "user",
            "local t = require('text@1') function f() end",
            false,
        )
        .unwrap();
    for (version, why) in [
        (4, "is the active version"),
        (3, "is the canary"),
        (1, "text@1 is required by user@1"),
    ] {
        let failure = catalog.delete("text", version).unwrap_err();
        assert_eq!(failure.reason, Reason::LibraryInUse);
        assert!(failure.message.contains(why), "{}", failure.message);
    }
    assert_eq!(reason(catalog.delete("text", 0)), Reason::LibraryInUse);
    assert_eq!(catalog.delete("text", 2), Ok(true));
    assert_eq!(catalog.delete("text", 2), Ok(false));
    assert_eq!(catalog.delete("none", 0), Ok(false));
    assert_eq!(catalog.versions("text"), [1, 3, 4]);
    assert_eq!(catalog.rollback("text"), Ok(4));
    assert_eq!(catalog.rollback("text"), Ok(3));
    assert_eq!(reason(catalog.rollback("text")), Reason::LibraryNotFound);
    assert_eq!(catalog.delete("user", 0), Ok(true));
    assert_eq!(catalog.delete("text", 0), Ok(true));
    assert_eq!(
        catalog.memory.view.count(Table::Catalog),
        3,
        "only the numbers that are used up, and the count of releases"
    );
    // A version number is never used twice.
    assert_eq!(catalog.upload("text", SOURCE, false), Ok((5, 5)));
}

#[test]
fn what_a_library_requires_comes_before_it_and_once() {
    let mut catalog = Catalog::new();
    catalog.upload("base", SOURCE, false).unwrap();
    catalog
        .upload("left", "local b = require('base') function f() end", false)
        .unwrap();
    catalog.upload("base", SOURCE, false).unwrap();
    catalog
        .upload(
            "right",
            "local b, l = require('base@1'), require('left') function f() end",
            false,
        )
        .unwrap();
    catalog
        .upload(
            "top",
            "local l, r, b = require('left'), require('right'), require('base') function f() end",
            false,
        )
        .unwrap();
    let top = version(&Committed(&catalog.memory.view), "top", 1)
        .unwrap()
        .into_source(&Committed(&catalog.memory.view))
        .unwrap();
    let found = required(&Committed(&catalog.memory.view), &top).unwrap();
    let names: Vec<_> = found
        .iter()
        .map(|library| format!("{}@{}", library.name, library.version))
        .collect();
    assert_eq!(names, ["base@1", "left@1", "right@1", "base@2"]);
    // A library may require an older version of itself, which is removed with it.
    catalog
        .upload(
            "top",
            "local before = require('top@1') function f() end",
            false,
        )
        .unwrap();
    assert_eq!(reason(catalog.delete("top", 1)), Reason::LibraryInUse);
    assert_eq!(catalog.delete("top", 0), Ok(true));
}

#[test]
fn a_library_has_so_many_versions() {
    let mut catalog = Catalog::new();
    for _ in 0..VERSIONS_MAX {
        catalog.upload("a", SOURCE, false).unwrap();
    }
    let failure = catalog.upload("a", SOURCE, false).unwrap_err();
    assert_eq!(
        (failure.reason, failure.metadata["limit"].as_str()),
        (Reason::LibraryVersionsFull, "256")
    );
    assert_eq!(catalog.delete("a", 1), Ok(true));
    assert_eq!(catalog.upload("a", SOURCE, false), Ok((257, 257)));
}

#[test]
fn a_library_that_feature_level_1_stored_is_its_only_version() {
    let mut catalog = Catalog::new();
    let old = pb::StoredLibrary {
        library: Some(v1::Library {
            name: "a".to_owned(),
            version: 7,
            uploaded_at_ms: 1000,
            ..Default::default()
        }),
        source: Bytes::from_static(b"function old() end"),
        history: None,
    };
    catalog
        .memory
        .try_run(|transaction| {
            transaction.write(Table::Catalog, library_key("a"), old.encode_to_vec().into())
        })
        .unwrap();
    assert_eq!(
        (catalog.running("a", "k"), catalog.versions("a")),
        (7, vec![7])
    );
    assert_eq!(catalog.source("a", 7).unwrap(), "function old() end");
    assert_eq!(catalog.upload("a", SOURCE, false), Ok((8, 8)));
    assert_eq!(catalog.source("a", 7).unwrap(), "function old() end");
    assert_eq!(catalog.rollback("a"), Ok(7));
}

#[test]
fn an_upload_pins_what_is_staged() {
    let mut catalog = Catalog::new();
    let text = |number: u32| format!("function title() return {number} end");
    let uses = "local text = require('text') local first = require('text@1') function run() \
                return text.title() end";
    catalog.upload("text", &text(1), false).unwrap();
    catalog.upload("text", &text(2), true).unwrap();
    assert_eq!(
        catalog
            .upload_pinned("uses", uses, false, &[("text", 2)])
            .unwrap(),
        (1, 1)
    );
    let listed = versions(&Committed(&catalog.memory.view), "uses").unwrap();
    let pinned: Vec<_> = listed.versions[0]
        .requires
        .iter()
        .map(|pin| (pin.written.as_str(), pin.version))
        .collect();
    assert_eq!(
        pinned,
        [("text", 2), ("text@1", 1)],
        "a version that the source names stands"
    );
    assert_eq!(catalog.running("text", "k"), 1, "and nothing was activated");

    for (source, pins, reason, message) in [
        (uses, [("text", 3)], Reason::LibraryInvalid, "no version 3"),
        (
            uses,
            [("other", 1)],
            Reason::InvalidField,
            "uses does not require other",
        ),
        (
            "require('text@1') function run() end",
            [("text", 2)],
            Reason::InvalidField,
            "does not require text",
        ),
    ] {
        let failure = catalog
            .upload_pinned("uses", source, false, &pins)
            .unwrap_err();
        assert!(
            failure.reason == reason && failure.message.contains(message),
            "{failure}"
        );
    }
}

#[test]
fn limits_stay_until_they_are_changed_whatever_is_active() {
    let mut catalog = Catalog::new();
    catalog.upload("lib", SOURCE, false).unwrap();
    let set = |catalog: &mut Catalog, name: &str, concurrency, cpu_percent| {
        let set_by = "ada".to_owned();
        let request = v1::SetLibraryLimitsRequest {
            name: name.to_owned(),
            concurrency,
            cpu_percent,
            set_by,
            request_id: None,
        };
        match catalog
            .memory
            .try_run(|transaction| set_limits(&request, transaction))?
        {
            reply::Kind::SetLibraryLimits(response) => Ok(response.limits.unwrap()),
            other => panic!("{other:?}"),
        }
    };
    let values = |limits: &v1::LibraryLimits| (limits.concurrency, limits.cpu_percent);
    assert!(
        active(&Committed(&catalog.memory.view), "lib")
            .unwrap()
            .limits()
            .is_none()
    );
    assert_eq!(
        reason(set(&mut catalog, "none", Some(1), None)),
        Reason::LibraryNotFound
    );
    let limits = set(&mut catalog, "lib", Some(4), None).unwrap();
    assert_eq!(
        (values(&limits), limits.set_by.as_str(), limits.set_at_ms),
        ((4, 0), "ada", 1_000_000)
    );
    assert_eq!(
        values(&set(&mut catalog, "lib", None, Some(20)).unwrap()),
        (4, 20)
    );
    let check = |catalog: &Catalog, what: &str, expected| {
        let reads = Committed(&catalog.memory.view);
        assert_eq!(
            active(&reads, "lib").unwrap().limits().map(values),
            Some(expected),
            "{what}"
        );
        assert_eq!(
            values(&versions(&reads, "lib").unwrap().limits.unwrap()),
            expected,
            "{what}"
        );
        let listed = libraries(&reads).unwrap().limits;
        assert_eq!(
            listed.get("lib").map(values),
            Some(expected).filter(|&expected| expected != (0, 0)),
            "{what}"
        );
    };
    check(&catalog, "set", (4, 20));
    catalog.upload("lib", SOURCE, false).unwrap();
    check(&catalog, "uploaded", (4, 20));
    catalog.activate("lib", 1, 50).unwrap();
    check(&catalog, "canary", (4, 20));
    catalog.rollback("lib").unwrap();
    check(&catalog, "rolled back", (4, 20));
    set(&mut catalog, "lib", Some(0), Some(0)).unwrap();
    check(&catalog, "removed", (0, 0));
    set(&mut catalog, "lib", Some(1), None).unwrap();
    catalog.delete("lib", 0).unwrap();
    catalog.upload("lib", SOURCE, false).unwrap();
    assert!(
        active(&Committed(&catalog.memory.view), "lib")
            .unwrap()
            .limits()
            .is_none(),
        "they end with the library"
    );
}

#[test]
fn an_upload_names_the_functions_that_it_hides_for_lack_of_a_declaration() {
    let mut catalog = Catalog::new();
    let mut upload_with = |allow_undeclared| {
        let request = v1::UploadLibraryRequest {
            name: "desk".to_owned(),
            source: "function credit() end\n---@procedure spend\nfunction spend() end".into(),
            allow_undeclared,
            ..Default::default()
        };
        match catalog
            .memory
            .try_run(|transaction| upload(&request, transaction, &[]))
        {
            Ok(reply::Kind::UploadLibrary(response)) => *response,
            other => panic!("{other:?}"),
        }
    };

    let imported = upload_with(true);
    assert_eq!(imported.library.unwrap().functions, ["credit", "spend"]);

    let uploaded = upload_with(false);
    assert_eq!(uploaded.library.unwrap().functions, ["spend"]);
    assert!(
        uploaded.warnings[0]
            .message
            .ends_with("@procedure\": credit")
    );
    assert_eq!(upload_with(false).warnings, []);
}

#[test]
fn only_an_imported_old_version_may_have_a_stray_tag() {
    let mut catalog = Catalog::new();
    let source = "---@shared by two teams\nfunction f() end";
    assert_eq!(
        reason(catalog.upload("a", source, false)),
        Reason::LibraryInvalid
    );

    let request = v1::UploadLibraryRequest {
        name: "a".to_owned(),
        source: source.into(),
        allow_undeclared: true,
        ..Default::default()
    };
    catalog
        .memory
        .try_run(|transaction| upload(&request, transaction, &[]))
        .unwrap();
    assert_eq!(catalog.source("a", 1).unwrap(), source);
}
