#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cirrus_kv::MemoryShard;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::{ChangeRelease, RollBackRelease};
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{DefinitionKind, LuaModule, Project, ReleasePlan, SourceFile};
use cirrus_proto::{Failure, Reason};

use super::{Budget, apply};
use crate::reads::{Committed, Reads as _};
use crate::{WithoutSql, libraries};

const USES_TEXT: &str = "local text = require('./lib/text') function f() return text.n end";
const USES_COMMON: &str = "local common = require('common') function f() end";
const FUNCTION: &str = "function f() end";

fn project(name: &str, files: &[(&str, &str)]) -> Project {
    let mut project = Project {
        name: name.to_owned(),
        ..Project::default()
    };
    for &(path, source) in files {
        let path = path.to_owned();
        let source = source.to_owned().into();
        if path.contains('/') {
            project.modules.push(LuaModule { path, source });
        } else {
            project.libraries.push(SourceFile { name: path, source });
        }
    }
    project
}

#[derive(Default)]
struct Catalog {
    memory: MemoryShard,
}

impl Catalog {
    fn apply(&mut self, change: Change) -> Result<ReleasePlan, Failure> {
        let command = ChangeRelease {
            change: Some(change),
            ..ChangeRelease::default()
        };
        let budget = Budget::begin(Duration::MAX);
        self.memory
            .try_run(|transaction| apply(&command, transaction, &WithoutSql, &[], budget))
    }

    fn deploy(&mut self, name: &str, files: &[(&str, &str)]) -> Result<ReleasePlan, Failure> {
        self.apply(Change::Deploy(project(name, files)))
    }

    fn roll_back(&mut self, project: &str) {
        let request = RollBackRelease {
            project: project.to_owned(),
            ..RollBackRelease::default()
        };
        self.apply(Change::RollBack(request)).unwrap();
    }

    fn has_library(&self, name: &str) -> bool {
        libraries::usable(&Committed(&self.memory.view), name).is_ok()
    }

    /// Returns the modules with which a library's calls run, each as "path: source".
    fn modules(&self, library: &str) -> Vec<String> {
        let reads = Committed(&self.memory.view);
        let active = libraries::usable(&reads, library).unwrap().versioned;
        let describe = |module: &LuaModule| {
            let source = String::from_utf8_lossy(&module.source);
            format!("{}: {source}", module.path)
        };
        let loaded = active.into_source(&reads).unwrap();
        loaded.modules.iter().map(describe).collect()
    }
}

/// Returns what a plan does to libraries, for example "library a added".
fn altered(plan: &ReleasePlan) -> Vec<String> {
    let changes = plan.altered(DefinitionKind::Library);
    changes.map(ToString::to_string).collect()
}

#[test]
fn a_required_file_is_a_module_unless_it_declares_a_procedure() {
    let mut catalog = Catalog::default();
    let files = [
        (
            "a",
            "require('./common') require('./lib/x') function f() end",
        ),
        ("common", "return { most = 10 }"),
        ("lib/x", "require('common') require('../rules') return {}"),
        ("lib/unused", "require('../a') this is no Lua"),
        ("rules", "---@procedure f\nfunction f() end"),
    ];
    let plan = catalog.deploy("shop", &files).unwrap();

    assert_eq!(altered(&plan), ["library a added", "library rules added"]);
    assert!(!catalog.has_library("common"));
    assert_eq!(catalog.modules("a").len(), 2);
    assert!(catalog.deploy("shop", &files).unwrap().changes_nothing());

    let outsider = catalog.deploy("other", &[("b", USES_COMMON)]).unwrap_err();
    assert!(outsider.message.contains("no library named"), "{outsider}");
}

#[test]
fn two_projects_may_have_the_same_path() {
    let mut catalog = Catalog::default();
    let one = [("a", USES_TEXT), ("lib/text", "return { n = 1 }")];
    let two = [("b", USES_TEXT), ("lib/text", "return { n = 2 }")];
    catalog.deploy("one", &one).unwrap();
    catalog.deploy("two", &two).unwrap();

    assert_eq!(catalog.modules("a"), ["lib/text: return { n = 1 }"]);
    assert_eq!(catalog.modules("b"), ["lib/text: return { n = 2 }"]);
}

#[test]
fn a_changed_module_reaches_only_its_dependants_and_a_rollback_restores_it() {
    let mut catalog = Catalog::default();
    let files = |text| [("a", USES_TEXT), ("b", FUNCTION), ("lib/text", text)];
    catalog.deploy("shop", &files("return { n = 1 }")).unwrap();

    let plan = catalog.deploy("shop", &files("return { n = 2 }")).unwrap();
    assert_eq!(altered(&plan), ["library a changed"]);
    assert_eq!(plan.changes[0].detail, "requires lib/text, which changed");
    assert_eq!(catalog.modules("a"), ["lib/text: return { n = 2 }"]);

    catalog.roll_back("shop");
    assert_eq!(catalog.modules("a"), ["lib/text: return { n = 1 }"]);
}

#[test]
fn modules_are_pruned_with_their_versions() {
    let mut catalog = Catalog::default();
    for number in 0..40 {
        let text = format!("return {{ n = {number} }}");
        let files = [("a", USES_TEXT), ("lib/text", text.as_str())];
        catalog.deploy("shop", &files).unwrap();
    }

    let reads = Committed(&catalog.memory.view);
    let version_count = libraries::headers(&reads, "a").unwrap().len();
    assert!(version_count < 40);
    let stored = reads.entries(libraries::MODULES_PREFIX).unwrap();
    assert_eq!(stored.len(), version_count);
}

#[test]
fn a_required_library_does_not_become_a_module_outside_a_project() {
    let mut catalog = Catalog::default();
    let loose = [("d", "require('e') function f() end"), ("e", FUNCTION)];
    catalog.deploy(DEFAULT_PROJECT, &loose).unwrap();
    assert!(catalog.has_library("e"));
}

#[test]
fn a_mistake_in_shared_code_names_its_file() {
    let mut catalog = Catalog::default();
    for (text, expected) in [
        ("\nreturn {", "a requires \"./lib/text\": lib/text:2: "),
        ("\n\nerror('no')", "lib/text:3: no"),
        ("require('./gone')", "has no module lib/gone.lua"),
        ("require('../../x')", "the path leads outside the project"),
        ("require('./other.lua')", "leave out the file's extension"),
        ("require('lib/other')", "a module's path must begin with"),
        ("require('./other')", "lib/text → lib/other → lib/text"),
        ("---@procedure f", "lib/text:1: a module cannot declare"),
    ] {
        let other = ("lib/other", "require('./text')");
        let files = [("a", USES_TEXT), ("lib/text", text), other];
        let failure = catalog.deploy("shop", &files).unwrap_err();
        assert_eq!(failure.reason, Reason::LibraryInvalid, "{failure}");
        assert!(failure.message.contains(expected), "{failure}");
    }

    let cycle = [("a", USES_COMMON), ("common", "require('a')")];
    let failure = catalog.deploy("shop", &cycle).unwrap_err();
    assert!(failure.message.contains("a → common → a"), "{failure}");
}
