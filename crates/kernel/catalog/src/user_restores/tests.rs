#![allow(clippy::unwrap_used)]

use cirrus_kv::MemoryShard;
use cirrus_proto::internal::v1::{BackupTarget, ChangeBackups};

use super::*;
use crate::Committed;

#[derive(Default)]
struct Catalog(MemoryShard);

impl Catalog {
    fn send(
        &mut self,
        restore_id: u64,
        attempt: u32,
        change: Change,
    ) -> Result<UserRestoreChanged, Failure> {
        let command = ChangeUserRestore {
            restore_id,
            attempt,
            change: Some(change),
        };
        let reply = self
            .0
            .try_run(|transaction| super::change(&command, transaction))?;
        Some(reply).try_into()
    }

    fn begin(&mut self, restore_id: u64, users: &[&str]) -> Result<UserRestoreChanged, Failure> {
        self.send(restore_id, FIRST_ATTEMPT, plan(0, users))
    }

    fn job(&self, restore_id: u64) -> UserRestoreJob {
        let stored = find(&Committed(&self.0.view), restore_id).unwrap();
        stored.unwrap().job.unwrap()
    }

    fn may_change_users(&self, restore_id: u64, attempt: u32) -> bool {
        check_attempt(&Committed(&self.0.view), restore_id, attempt).is_ok()
    }

    fn set_archive(&mut self, archive_id: Option<u64>) {
        let archive = archive_id.map(|archive_id| BackupTarget {
            archive_id,
            is_archive: true,
            ..BackupTarget::default()
        });
        let mut record = backups::backups(&self.0.view).unwrap();
        record.targets = archive.into_iter().collect();

        let command = ChangeBackups {
            backups: Some(record),
            events: Vec::new(),
        };
        self.0
            .try_run(|transaction| backups::change_backups(&command, transaction))
            .unwrap();
    }

    fn ids_with_history(&self) -> Vec<u64> {
        let jobs = list(&Committed(&self.0.view)).unwrap();
        let with_history = jobs.iter().filter(|job| !job.has_incomplete_history);
        with_history.map(|job| job.restore_id).collect()
    }

    fn contains_text(&self, text: &str) -> bool {
        let reads = Committed(&self.0.view);
        let mut entries = reads.entries(JOBS.as_bytes()).unwrap();
        entries.extend(reads.entries(PLANS.as_bytes()).unwrap());
        let mut values = entries.iter().map(|(_, value)| value);
        values.any(|value| String::from_utf8_lossy(value).contains(text))
    }
}

fn plan(round: u32, users: &[&str]) -> Change {
    let to_restore = |user: &&str| UserToRestore {
        user: Bytes::copy_from_slice(user.as_bytes()),
        ..UserToRestore::default()
    };
    Change::Plan(UserRestorePlan {
        round,
        users: users.iter().map(to_restore).collect(),
        ..UserRestorePlan::default()
    })
}

fn progress(state: RestoreState, problem: &str) -> Change {
    Change::Progress(UserRestoreProgress {
        state: state.into(),
        problem: problem.to_owned(),
        ..UserRestoreProgress::default()
    })
}

#[test]
fn only_the_latest_attempt_of_a_running_job_has_any_effect() {
    let mut catalog = Catalog::default();
    catalog.begin(7, &["ada"]).unwrap();
    assert!(catalog.may_change_users(7, 1));

    let taken = catalog.send(7, 1, Change::TakeOver(true)).unwrap();
    assert_eq!(taken.plan.unwrap().users.len(), 1);
    let taken_again = catalog.send(7, 1, Change::TakeOver(true)).unwrap();
    assert_eq!(taken_again.plan, None);
    assert!(!catalog.may_change_users(7, 1));
    assert!(catalog.may_change_users(7, 2));

    let before = catalog.job(7);
    catalog.send(7, 1, plan(1, &["bob"])).unwrap();
    catalog
        .send(7, 1, progress(RestoreState::Done, ""))
        .unwrap();
    assert_eq!(catalog.job(7), before);

    catalog.send(7, 0, Change::Cancel(true)).unwrap();
    catalog.begin(7, &["ada"]).unwrap();
    let taken = catalog.send(7, 2, Change::TakeOver(true)).unwrap();
    assert_eq!(taken.plan, None);
    assert_eq!(catalog.job(7).state(), RestoreState::Cancelled);
    assert!(!catalog.may_change_users(7, 2));
}

#[test]
fn a_job_has_its_history_only_in_the_archive_in_which_it_began() {
    let mut catalog = Catalog::default();
    catalog.set_archive(Some(1));
    catalog.begin(7, &["ada"]).unwrap();
    assert_eq!(catalog.ids_with_history(), [7]);

    catalog.set_archive(None);
    assert!(catalog.ids_with_history().is_empty());

    catalog.set_archive(Some(2));
    catalog.begin(8, &["bob"]).unwrap();
    assert_eq!(catalog.ids_with_history(), [8]);
}

#[test]
fn a_late_copy_of_a_plan_does_not_replace_the_next_one() {
    let mut catalog = Catalog::default();
    catalog.begin(7, &["ada"]).unwrap();
    for change in [plan(1, &["bob"]), plan(1, &["bob"]), plan(0, &["ada"])] {
        catalog.send(7, 1, change).unwrap();
    }
    assert_eq!(catalog.job(7).user_count, 2);
    assert!(catalog.contains_text("bob") && !catalog.contains_text("ada"));
}

#[test]
fn no_two_running_jobs_change_the_same_user() {
    let mut catalog = Catalog::default();
    catalog.begin(7, &["ada", "bob"]).unwrap();
    catalog.begin(8, &["eve"]).unwrap();

    let refusal = catalog.begin(9, &["bob"]).unwrap_err();
    assert!(refusal.message.contains(&UserRestoreJob::name_of(7)));
    assert!(catalog.send(8, 1, plan(1, &["ada"])).is_err());

    catalog
        .send(7, 1, progress(RestoreState::Done, ""))
        .unwrap();
    catalog.begin(9, &["bob"]).unwrap();
}

#[test]
fn the_number_of_jobs_is_bounded() {
    let mut catalog = Catalog::default();
    for restore_id in 1..=100 {
        catalog.begin(restore_id, &["ada"]).unwrap();
        catalog.send(restore_id, 0, Change::Cancel(true)).unwrap();
    }
    for restore_id in 1..=RUNNING_JOBS_MAX as u64 {
        catalog.begin(100 + restore_id, &[]).unwrap();
    }

    assert!(catalog.begin(200, &[]).is_err());
    let jobs = all(&Committed(&catalog.0.view)).unwrap();
    assert_eq!(jobs.len(), ENDED_JOBS_MAX + RUNNING_JOBS_MAX);
}

#[test]
fn no_job_keeps_the_name_of_an_erased_user() {
    let mut catalog = Catalog::default();
    catalog.begin(7, &["ada"]).unwrap();
    let failed = progress(RestoreState::Failed, "user ada: too large");
    catalog.send(7, 1, failed).unwrap();
    catalog.begin(8, &["ada", "bob"]).unwrap();

    let erased = BTreeSet::from([&b"ada"[..]]);
    catalog
        .0
        .try_run(|transaction| forget_users(&erased, transaction))
        .unwrap();
    assert!(!catalog.contains_text("ada") && catalog.contains_text("bob"));
}
