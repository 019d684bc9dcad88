#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_kv::MemoryShard;
use cirrus_proto::internal::v1::{PromoteRelease, ReleaseVerdict};
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{
    DeleteLibraryRequest, LibraryActivation, LibraryRoles, Role, ScheduleProcedureRequest,
    SourceFile, UploadLibraryRequest,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::pruning::VERSIONS_KEPT;
use super::*;
use crate::reads::Committed;
use crate::{WithoutSql, access, libraries, library_changes, schedules};

const FUNCTION: &str = "function f() end";

fn project(name: &str, libraries: &[(&str, &str)]) -> Project {
    let file = |(name, source): &(&str, &str)| SourceFile {
        name: (*name).to_owned(),
        source: (*source).to_owned().into(),
    };
    Project {
        name: name.to_owned(),
        libraries: libraries.iter().map(file).collect(),
        ..Project::default()
    }
}

fn schedule(procedure: &str, every_ms: u64) -> ScheduleProcedureRequest {
    ScheduleProcedureRequest {
        name: "nightly".to_owned(),
        procedure: procedure.to_owned(),
        key: "k".into(),
        every_ms,
        ..Default::default()
    }
}

/// Returns a source that stays a library if another one requires it.
fn declared(result: u32) -> String {
    format!("---@procedure f\nfunction f() return {result} end")
}

fn unlimited() -> Budget {
    Budget::begin(Duration::MAX)
}

#[derive(Default)]
struct Catalog {
    memory: MemoryShard,
}

/// What calls can observe, by the definitions' names.
type Observed = BTreeMap<String, String>;

impl Catalog {
    fn deploy(&mut self, project: &Project) -> Result<ReleasePlan, Failure> {
        self.memory.try_run(|transaction| {
            deploy(project, "ada", transaction, &WithoutSql, &[], unlimited())
        })
    }

    fn roll_back(&mut self, project: &str) -> Result<ReleasePlan, Failure> {
        let request = RollBackRelease {
            project: project.to_owned(),
            from_release: 0,
        };
        self.memory
            .try_run(|transaction| roll_back(&request, "ada", transaction, unlimited()))
    }

    fn upload(&mut self, name: &str, source: &str) -> Result<reply::Kind, Failure> {
        let request = UploadLibraryRequest {
            name: name.to_owned(),
            source: source.to_owned().into(),
            ..Default::default()
        };
        self.memory
            .try_run(|transaction| single_files::upload(&request, transaction, &[]))
    }

    /// Stores and activates a version without a release, a moment after the last change.
    fn upload_to_version_0_3(&mut self, name: &str, canary_percent: u32) {
        let request = UploadLibraryRequest {
            name: name.to_owned(),
            source: FUNCTION.into(),
            stage_only: canary_percent != 0,
            ..Default::default()
        };
        self.memory.head.clock_ms += 1;
        let upload = |transaction: &mut Transaction<'_>| {
            let response = library_changes::upload(&request, transaction, &[])?;
            if canary_percent == 0 {
                return Ok(());
            }
            let canary = LibraryActivation {
                canary_version: response.library.unwrap().version,
                canary_percent,
                activated_at_ms: transaction.now_ms(),
                ..response.activation.unwrap()
            };
            library_changes::activate(name, canary, transaction)
        };
        self.memory.try_run(upload).unwrap();
    }

    /// Also checks that every stored version has all that it requires.
    fn observe(&self) -> Observed {
        let reads = Committed(&self.memory.view);
        let mut observed = Observed::new();
        for header in libraries::libraries(&reads).unwrap().libraries {
            for stored in libraries::headers(&reads, &header.name).unwrap() {
                let versioned = libraries::version(&reads, &header.name, stored.version).unwrap();
                libraries::in_load_order(&reads, versioned).unwrap();
            }
            if let Ok(library) = libraries::usable(&reads, &header.name) {
                let loaded = libraries::in_load_order(&reads, library.versioned).unwrap();
                let sources: Vec<_> = loaded.iter().map(|one| &one.source).collect();
                observed.insert(header.name, format!("{sources:?}"));
            }
        }

        let rights = access(&reads).unwrap();
        observed.insert(
            "rights".to_owned(),
            format!("{:?} {:?}", rights.roles, rights.libraries),
        );
        for schedule in schedules::all(&reads).unwrap() {
            observed.insert(
                schedule.name,
                format!("{} {}", schedule.procedure, schedule.every_ms),
            );
        }
        observed
    }

    fn version_count(&self, library: &str) -> usize {
        libraries::headers(&Committed(&self.memory.view), library)
            .unwrap()
            .len()
    }
}

/// Returns a valid project, whose libraries may require those with later names.
fn random_project(random: &mut StdRng) -> Project {
    let mut drawn = project("shop", &[]);
    for name in ["c", "b", "a"] {
        let mut source = declared(random.random_range(0..3));
        for other in drawn.libraries.iter().filter(|_| random.random_bool(0.5)) {
            source = format!("require('{}')\n{source}", other.name);
        }
        if random.random_bool(0.8) {
            drawn
                .libraries
                .extend(project("", &[(name, &source)]).libraries);
        }
    }

    if random.random_bool(0.7) {
        let name = format!("role{}", random.random_range(0..2));
        let rules = vec![format!("allow  read prefix={}", random.random_range(0..2))];
        drawn.library_roles.push(LibraryRoles {
            library: "a".to_owned(),
            roles: vec![name.clone()],
        });
        drawn.roles.push(Role { name, rules });
    }
    if let Some(library) = drawn.libraries.first().filter(|_| random.random_bool(0.7)) {
        let procedure = format!("{}.f", library.name);
        drawn
            .schedules
            .push(schedule(&procedure, random.random_range(1000..1002)));
    }
    drawn
}

#[test]
fn a_deploy_gives_what_a_new_cluster_would_have_and_a_rollback_what_was_before() {
    let mut random = StdRng::seed_from_u64(1);
    let mut catalog = Catalog::default();
    let mut before_release: BTreeMap<u64, Observed> = BTreeMap::new();
    let mut numbers: Vec<u64> = Vec::new();

    for _ in 0..100 {
        if random.random_bool(0.35) {
            let rolled_back = catalog.roll_back("shop");
            let kept = &numbers[numbers.len().saturating_sub(RELEASES_KEPT)..];
            match before_release.pop_last() {
                Some((number, expected)) if kept.contains(&number) => {
                    assert_eq!(rolled_back.unwrap().release_before, number);
                    assert_eq!(catalog.observe(), expected);
                }
                _ => assert_eq!(rolled_back.unwrap_err().reason, Reason::NothingToRollBack),
            }
            continue;
        }

        let drawn = random_project(&mut random);
        let before = catalog.observe();
        let plan = catalog.deploy(&drawn).unwrap();
        let mut fresh = Catalog::default();
        fresh.deploy(&drawn).unwrap();
        assert_eq!(catalog.observe(), fresh.observe());
        assert!(catalog.deploy(&drawn).unwrap().changes_nothing());

        if !plan.changes_nothing() {
            assert!(numbers.last() < Some(&plan.release_after));
            numbers.push(plan.release_after);
            before_release.insert(plan.release_after, before);
        }
    }
    assert!(numbers.len() > 50);
}

#[test]
fn a_project_can_be_deployed_more_often_than_a_library_may_have_versions() {
    let mut catalog = Catalog::default();
    catalog
        .deploy(&project("shop", &[("base", FUNCTION), ("old", FUNCTION)]))
        .unwrap();
    let pinned = schedule("base@1.f", 1000);
    catalog
        .memory
        .try_run(|transaction| schedules::create(&pinned, transaction))
        .unwrap();

    for number in 0..260 {
        let base = declared(number);
        let libraries = [
            ("base", &base[..]),
            ("user", "require('base') function f() end"),
        ];
        catalog.deploy(&project("shop", &libraries)).unwrap();
    }
    assert_eq!(catalog.version_count("user"), VERSIONS_KEPT);
    assert_eq!(catalog.version_count("base"), VERSIONS_KEPT + 1);
    assert_eq!(catalog.version_count("old"), 0);
}

#[test]
fn a_release_that_would_break_something_names_it() {
    let mut catalog = Catalog::default();
    let user = ("user", "require('base') function f() end");
    catalog
        .deploy(&project("shop", &[("base", FUNCTION), user]))
        .unwrap();
    let by_hand = schedule("user.f", 1000);
    catalog
        .memory
        .try_run(|transaction| schedules::create(&by_hand, transaction))
        .unwrap();

    for (libraries, definition, text) in [
        (&[user][..], "library user", "no library named \"base\""),
        (
            &[("base", "require('user')"), user],
            "library user",
            "base → user → base",
        ),
        (
            &[("base", FUNCTION)],
            "schedule nightly",
            "no library named \"user\"",
        ),
        (
            &[("user", "function g() end")],
            "schedule nightly",
            "no procedure",
        ),
    ] {
        let failure = catalog.deploy(&project("shop", libraries)).unwrap_err();
        assert_eq!(failure.metadata["definition"], definition, "{failure}");
        assert!(failure.message.contains(text), "{failure}");
    }
}

#[test]
fn a_project_removes_only_what_belongs_to_it() {
    let mut catalog = Catalog::default();
    catalog
        .deploy(&project(DEFAULT_PROJECT, &[("loose", FUNCTION)]))
        .unwrap();
    catalog
        .deploy(&project("shop", &[("moved", FUNCTION)]))
        .unwrap();
    let plan = catalog
        .deploy(&project("desk", &[("moved", FUNCTION)]))
        .unwrap();
    assert_eq!(plan.changes[0].taken_from, "shop");

    for name in [DEFAULT_PROJECT, "shop"] {
        assert!(
            catalog
                .deploy(&project(name, &[]))
                .unwrap()
                .changes_nothing()
        );
    }
    catalog.deploy(&project("desk", &[])).unwrap();
    assert_eq!(
        Vec::from_iter(catalog.observe().keys()),
        ["loose", "rights"]
    );
}

#[test]
fn a_plan_is_not_committed_after_another_release() {
    let mut catalog = Catalog::default();
    let mut command = ChangeRelease {
        change: Some(Change::Deploy(project("shop", &[("a", FUNCTION)]))),
        ..ChangeRelease::default()
    };
    command.verdict = Some(ReleaseVerdict {
        approved: apply(
            &command,
            &mut catalog.memory.begin(),
            &WithoutSql,
            &[],
            unlimited(),
        )
        .ok(),
        ..ReleaseVerdict::default()
    });
    assert!(commit(&command, &mut catalog.memory.begin(), &WithoutSql, &[]).is_ok());

    catalog
        .deploy(&project("desk", &[("c", FUNCTION)]))
        .unwrap();
    let failure = commit(&command, &mut catalog.memory.begin(), &WithoutSql, &[]).unwrap_err();
    assert!(failure.is_safe_to_retry(), "{failure}");

    catalog
        .deploy(&project("shop", &[("b", FUNCTION)]))
        .unwrap();
    let failure = commit(&command, &mut catalog.memory.begin(), &WithoutSql, &[]).unwrap_err();
    assert_eq!(failure.reason, Reason::ChangeRefused);
}

#[test]
fn only_a_release_changes_a_deployed_library() {
    let mut catalog = Catalog::default();
    catalog
        .deploy(&project("shop", &[("a", FUNCTION)]))
        .unwrap();

    let request = DeleteLibraryRequest {
        name: "a".to_owned(),
        ..Default::default()
    };
    let deletion = library_changes::delete(&request, &mut catalog.memory.begin());
    assert_eq!(deletion.unwrap_err().reason, Reason::LibraryInUse);

    for name in ["a", "shop"] {
        let refusal = catalog.upload(name, FUNCTION).unwrap_err();
        assert_eq!(refusal.reason, Reason::ChangeRefused);
        assert!(refusal.message.contains("`cirrus deploy`"), "{refusal}");
    }
}

#[test]
fn an_upload_does_not_publish_a_module() {
    let mut catalog = Catalog::default();
    let feed = ("feed", "require('common') function f() end");
    catalog
        .deploy(&project("blog", &[("common", FUNCTION), feed]))
        .unwrap();

    let refusal = catalog.upload("common", FUNCTION).unwrap_err();
    assert!(
        refusal.message.contains("module of the project blog"),
        "{refusal}"
    );
}

#[test]
fn a_rollback_does_not_undo_what_another_project_has_changed_since() {
    let mut catalog = Catalog::default();
    for source in [FUNCTION, "function g() end"] {
        catalog
            .deploy(&project(DEFAULT_PROJECT, &[("a", source)]))
            .unwrap();
    }
    catalog.upload("a", "function h() end").unwrap();

    let refusal = catalog.roll_back(DEFAULT_PROJECT).unwrap_err();
    assert!(
        refusal.message.ends_with("see `cirrus releases a`"),
        "{refusal}"
    );
}

#[test]
fn a_removed_library_gets_no_canary() {
    let mut catalog = Catalog::default();
    catalog.upload("a", FUNCTION).unwrap();
    catalog.roll_back("a").unwrap();

    let request = UploadLibraryRequest {
        name: "a".to_owned(),
        version: 1,
        canary_percent: 10,
        ..Default::default()
    };
    let refusal = single_files::upload(&request, &mut catalog.memory.begin(), &[]).unwrap_err();
    assert_eq!(refusal.reason, Reason::InvalidField);
}

#[test]
fn what_another_project_has_rolled_back_does_not_become_a_release() {
    let mut catalog = Catalog::default();
    catalog.upload("a", FUNCTION).unwrap();
    let first = catalog.observe();
    catalog.upload("a", "function g() end").unwrap();

    catalog.memory.head.clock_ms += 1;
    catalog
        .deploy(&project("shop", &[("a", "function bad() end")]))
        .unwrap();
    catalog.roll_back("shop").unwrap();

    assert_eq!(catalog.roll_back("a").unwrap().release_before, 2);
    assert_eq!(catalog.observe(), first);
}

#[test]
fn a_file_has_no_current_release_while_a_project_has_its_library() {
    let mut catalog = Catalog::default();
    catalog.upload("a", FUNCTION).unwrap();
    catalog
        .deploy(&project("shop", &[("a", FUNCTION)]))
        .unwrap();

    let listing = list(&Committed(&catalog.memory.view), "a").unwrap();
    assert_eq!(listing.projects, ["shop"]);
    assert_eq!(listing.current_release, 0);
    let refusal = catalog.roll_back("a").unwrap_err();
    assert!(refusal.message.contains("the project shop"), "{refusal}");

    catalog.roll_back("shop").unwrap();
    let listing = list(&Committed(&catalog.memory.view), "a").unwrap();
    assert_eq!(listing.current_release, 1);
}

#[test]
fn no_deploy_follows_the_canary_of_a_file_with_the_name_of_its_project() {
    let mut catalog = Catalog::default();
    for canary_percent in [0, 10] {
        catalog.upload_to_version_0_3("shop", canary_percent);
    }
    let refusal = catalog
        .deploy(&project("shop", &[("a", FUNCTION)]))
        .unwrap_err();
    assert!(refusal.message.contains("has a canary"), "{refusal}");
}

#[test]
fn a_canary_cannot_change_what_applies_to_all_users() {
    let mut catalog = Catalog::default();
    catalog
        .deploy(&project("shop", &[("a", FUNCTION), ("b", FUNCTION)]))
        .unwrap();

    let changed = ("a", "function f() return 1 end");
    let mut scheduled = project("shop", &[changed, ("b", FUNCTION)]);
    scheduled.schedules.push(schedule("a.f", 1000));
    let only_added = project("shop", &[("a", FUNCTION), ("b", FUNCTION), ("c", FUNCTION)]);
    for (release, text) in [
        (project("shop", &[changed]), "library b removed"),
        (scheduled, "schedule nightly added"),
        (only_added, "must change a library"),
    ] {
        let command = ChangeRelease {
            change: Some(Change::Deploy(release)),
            canary_percent: 10,
            ..ChangeRelease::default()
        };
        let mut transaction = catalog.memory.begin();
        let refusal = apply(&command, &mut transaction, &WithoutSql, &[], unlimited()).unwrap_err();
        assert!(refusal.message.contains(text), "{refusal}");
    }
}

#[test]
fn the_activations_of_version_0_3_become_releases() {
    let mut catalog = Catalog::default();
    catalog
        .deploy(&project("shop", &[("a", FUNCTION), ("b", FUNCTION)]))
        .unwrap();
    for name in ["a", "alone", "alone"] {
        catalog.upload_to_version_0_3(name, 0);
    }
    for name in ["b", "alone"] {
        catalog.upload_to_version_0_3(name, 10);
    }

    let listing = list(&Committed(&catalog.memory.view), "shop").unwrap();
    assert_eq!(listing.projects, ["alone", "shop"]);
    assert_eq!(listing.current_release, 3);
    assert_eq!(
        listing.releases[0].plan.as_ref().unwrap().canary_percent,
        10
    );

    for (name, undone) in [
        ("shop", "b: 2 to 1"),
        ("shop", "a: 2 to 1"),
        ("alone", "alone: 3 to 2"),
        ("alone", "alone: 2 to 1"),
    ] {
        let changes = catalog.roll_back(name).unwrap().changes;
        let describe = |change: &ReleaseChange| {
            format!(
                "{}: {} to {}",
                change.name, change.version_before, change.version_after
            )
        };
        assert_eq!(Vec::from_iter(changes.iter().map(describe)), [undone]);
    }
    let refusal = catalog.roll_back("alone").unwrap_err();
    assert_eq!(refusal.reason, Reason::NothingToRollBack);
    assert_eq!(
        list(&Committed(&catalog.memory.view), "shop")
            .unwrap()
            .current_release,
        1
    );
}

#[test]
fn several_canaries_of_version_0_3_do_not_pass_for_one_share() {
    let mut catalog = Catalog::default();
    catalog
        .deploy(&project("shop", &[("a", FUNCTION), ("b", FUNCTION)]))
        .unwrap();
    catalog.upload_to_version_0_3("a", 10);
    catalog.upload_to_version_0_3("b", 70);

    let listing = list(&Committed(&catalog.memory.view), "shop").unwrap();
    let changes = &listing.releases[0].plan.as_ref().unwrap().changes;
    assert_eq!(changes[0].detail, "for its own 10 %");

    let request = PromoteRelease {
        project: "shop".to_owned(),
        from_release: 0,
    };
    let promote = |percent| canaries::promote(&request, percent, "", &mut catalog.memory.begin());
    assert_eq!(promote(80).unwrap_err().reason, Reason::ChangeRefused);
    assert_eq!(promote(0).unwrap().changes.len(), 2);
}

#[test]
fn a_rollback_of_version_0_3_is_a_release_that_follows_the_one_it_has_undone() {
    let mut catalog = Catalog::default();
    for source in [FUNCTION, "function g() end", "function h() end"] {
        catalog.deploy(&project("shop", &[("a", source)])).unwrap();
    }

    catalog.memory.head.clock_ms += 1;
    let roll_back_library = |transaction: &mut Transaction<'_>| {
        let mut history = libraries::active(transaction, "a")?.history;
        let mut activation = history.previous.pop().unwrap();
        activation.activated_at_ms = transaction.now_ms();
        let version = libraries::version(transaction, "a", activation.active_version)?;
        history.activation = Some(activation);
        library_changes::write_entry(version, history, transaction)
    };
    catalog.memory.try_run(roll_back_library).unwrap();

    let listing = list(&Committed(&catalog.memory.view), "shop").unwrap();
    let change = &listing.releases[0].plan.as_ref().unwrap().changes[0];
    assert_eq!(listing.current_release, 4);
    assert_eq!([change.version_before, change.version_after], [3, 2]);
}

#[test]
fn a_changed_schedule_keeps_its_progress_unless_its_ticks_move() {
    let mut catalog = Catalog::default();
    let mut shop = project("shop", &[("a", FUNCTION), ("b", FUNCTION)]);
    let ids = [("a.f", 1000), ("b.f", 1000), ("b.f", 2000)].map(|(procedure, every_ms)| {
        shop.schedules = vec![schedule(procedure, every_ms)];
        catalog.deploy(&shop).unwrap();
        schedules::schedules(&catalog.memory.view).unwrap()[0].id
    });
    assert_eq!(ids, [1, 1, 2]);
}

#[test]
fn a_release_ends_when_its_time_is_used_up() {
    let shop = project("shop", &[("a", FUNCTION), ("b", FUNCTION)]);
    let memory = MemoryShard::default();
    let budget = Budget::begin(Duration::ZERO);
    let outcome = deploy(&shop, "", &mut memory.begin(), &WithoutSql, &[], budget);
    assert!(outcome.unwrap_err().message.contains("of CPU time"));
}

/// Starts a project as a shadow, and returns its id.
fn start_shadow(catalog: &mut Catalog, project: Project) -> Result<u64, Failure> {
    let settings = cirrus_proto::v1::ShadowSettings {
        percent: 100,
        duration_ms: 60_000,
        ..Default::default()
    };
    catalog.memory.try_run(|transaction| {
        let before = transaction.savepoint();
        let plan = deploy(&project, "", transaction, &WithoutSql, &[], unlimited())?;
        shadows::start(&plan, &settings, "", transaction, before)
    })
}

#[test]
fn a_shadow_deploys_nothing_and_the_next_release_ends_it() {
    let mut catalog = Catalog::default();
    start_shadow(&mut catalog, project("shop", &[("a", FUNCTION)])).unwrap();
    let reads = Committed(&catalog.memory.view);
    assert!(crate::libraries::find(&reads, "a").unwrap().is_none());
    assert_eq!(count(&reads), Ok(0));

    let plan = shadows::find(&reads, "shop")
        .unwrap()
        .unwrap()
        .plan
        .unwrap();
    let candidate = Candidate::load(reads.0, &plan).unwrap();
    assert_eq!(candidate.runnable("a").unwrap().source.source, FUNCTION);

    catalog
        .deploy(&project("shop", &[("b", FUNCTION)]))
        .unwrap();
    let reads = Committed(&catalog.memory.view);
    assert!(!shadows::find(&reads, "shop").unwrap().unwrap().running);
}

#[test]
fn only_a_shadow_that_has_ended_makes_room_for_another() {
    let mut catalog = Catalog::default();
    let numbered = |number| project(&format!("p{number}"), &[("a", FUNCTION)]);
    let mut last_id = 0;
    for number in 1..=shadows::SHADOWS_MAX {
        let id = start_shadow(&mut catalog, numbered(number)).unwrap();
        assert!(id > last_id);
        last_id = id;
    }
    let refusal = start_shadow(&mut catalog, numbered(0)).unwrap_err();
    assert_eq!(refusal.reason, Reason::ChangeRefused);

    catalog
        .memory
        .try_run(|transaction| shadows::end("p3", transaction))
        .unwrap();
    start_shadow(&mut catalog, numbered(0)).unwrap();
    assert_eq!(
        shadows::find(&Committed(&catalog.memory.view), "p3"),
        Ok(None)
    );
}
