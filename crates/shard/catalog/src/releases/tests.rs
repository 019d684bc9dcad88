#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_kv::MemoryShard;
use cirrus_proto::internal::v1::ReleaseVerdict;
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{
    DeleteLibraryRequest, LibraryRoles, Role, ScheduleProcedureRequest, SourceFile,
};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::pruning::VERSIONS_KEPT;
use super::records::RELEASES_KEPT;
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
        let mut source = format!("function f() return {} end", random.random_range(0..3));
        for other in drawn.libraries.iter().filter(|_| random.random_bool(0.5)) {
            source = format!("require('{}') {source}", other.name);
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
    let mut last_release = 0;

    for _ in 0..100 {
        if random.random_bool(0.35) {
            let rolled_back = catalog.roll_back("shop");
            match before_release.pop_last() {
                Some((number, expected)) if number + RELEASES_KEPT > last_release => {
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
            last_release += 1;
            assert_eq!(plan.release_after, last_release);
            before_release.insert(last_release, before);
        }
    }
    assert!(last_release > 50);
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
        let base = format!("function f() return {number} end");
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
fn what_is_deleted_by_hand_and_created_again_belongs_to_no_project() {
    let mut catalog = Catalog::default();
    catalog
        .deploy(&project("shop", &[("a", FUNCTION)]))
        .unwrap();
    let request = DeleteLibraryRequest {
        name: "a".to_owned(),
        ..Default::default()
    };
    catalog
        .memory
        .try_run(|transaction| library_changes::delete(&request, transaction))
        .unwrap();

    catalog
        .deploy(&project(DEFAULT_PROJECT, &[("a", FUNCTION)]))
        .unwrap();
    assert!(
        catalog
            .deploy(&project("shop", &[]))
            .unwrap()
            .changes_nothing()
    );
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
    assert!(outcome.unwrap_err().message.contains("of processor time"));
}

/// Starts a project as a shadow, and returns its id.
fn start_shadow(catalog: &mut Catalog, project: Project) -> Result<u64, Failure> {
    let settings = cirrus_proto::v1::ShadowSettings {
        percent: 100,
        duration_ms: 60_000,
    };
    catalog.memory.try_run(|transaction| {
        let before = transaction.savepoint();
        let plan = deploy(&project, "", transaction, &WithoutSql, &[], unlimited())?;
        shadows::start(&plan, settings, "", transaction, before)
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
