//! Makes backups while the faults go on, and takes the cluster at its word about what can be
//! restored.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use cirrus_archive::{Archive, Restorable, Span};
use cirrus_client::Client;
use cirrus_proto::internal::v1::Manifest;
use cirrus_proto::v1::restore_request::Until;
use cirrus_proto::v1::retention::Rule;
use cirrus_proto::v1::{BackupSchedule, CreateBackupRequest, RestoreRequest, Retention};
use cirrus_tests::placement::set;
use cirrus_tests::wait::within;
use rand::seq::IndexedRandom as _;

use super::Site;
use super::bank::ClosedBank;
use super::key_ring::KeyRingCopy;
use super::ledger::Ledger;
use super::spare::Spare;
use crate::progress::PATIENCE;
use crate::services::Bucket;
use crate::time::true_ms;

const URL: &str = "s3://bucket/archive";
/// How far a node's clock may be from the true time if no clock was ever wrong.
const SKEW_MS: u64 = 5;
/// The same once a clock was wrong. Each node stays within 500 ms of the median.
const SKEW_AFTER_WRONG_CLOCK_MS: u64 = 1500;

/// The archive at one moment, and what `cirrus backup list` would say.
struct Listed {
    bucket: Arc<Bucket>,
    archive: Archive,
    manifests: Vec<Manifest>,
    restorable: Restorable,
}

impl Listed {
    async fn now(site: &Site) -> Result<Listed> {
        let bucket = site.services.bucket.snapshot();
        let key_ids = site.services.keys.ids();
        let archive = bucket.direct_stores().open(URL).await?;
        let (manifests, _) = archive.manifests().await?;

        let needs_key_ring = site.settings.encrypts && !manifests.is_empty();
        if needs_key_ring && !site.services.bucket.has_gone_back() {
            check_key_ring_opens(&archive, &key_ids).await?;
        }
        Ok(Listed {
            restorable: archive.restorable(&manifests).await?,
            bucket,
            archive,
            manifests,
        })
    }

    /// Whether a moment can be restored, or has been pruned.
    fn covers(&self, at_ms: u64) -> bool {
        let is_pruned = self
            .manifests
            .first()
            .is_some_and(|oldest| oldest.number > 1 && at_ms < oldest.at_ms);
        is_pruned
            || self
                .restorable
                .spans
                .iter()
                .any(|span| (span.from_ms..=span.until_ms).contains(&at_ms))
    }
}

/// Checks that the key service has the cluster key of some key ring in the archive.
async fn check_key_ring_opens(archive: &Archive, key_ids: &[String]) -> Result<()> {
    let mut needed_ids = Vec::new();
    for name in archive.key_rings().await? {
        let ring = archive.key_ring(name).await?;
        needed_ids.extend(ring.map(|ring| ring.cluster_key_id));
    }
    ensure!(
        needed_ids.iter().any(|id| key_ids.contains(id)),
        "no backup can be read: the key service has none of the cluster keys {needed_ids:?}"
    );
    Ok(())
}

pub(super) struct Backups {
    client: Client,
    site: Site,
    /// The times that `cirrus backup status` has named, and that no listing has confirmed yet.
    claims_ms: Vec<u64>,
    /// What would have been left if the cluster had been lost at some time during the faults.
    midway: Option<Listed>,
}

impl Backups {
    /// Runs until the faults have ended. Any request may fail until then.
    pub(super) async fn run(client: Client, site: Site) -> Result<Backups> {
        let mut backups = Backups {
            client: client.clone(),
            site: site.clone(),
            claims_ms: Vec::new(),
            midway: None,
        };
        let interval_ms = rand::random_range(500..=4000);
        let keep = rand::random_ratio(1, 3).then_some(Retention {
            rule: Some(Rule::Backups(2)),
        });
        let schedule = BackupSchedule {
            every_ms: rand::random_range(0..=1) * 25_000,
            keep,
        };
        let pause_ms_max = if site.settings.focus.is_narrow() {
            1000
        } else {
            4000
        };

        let mut has_begun = false;
        let mut listings = 0;
        while site.goes_on(pause_ms_max).await {
            if !has_begun {
                has_begun = begin_archive(&client, interval_ms, schedule).await.is_ok();
            } else if rand::random_ratio(1, 12) {
                drop(create(&client).await);
            }

            let Ok(status) = client.admin().backup_status().await else {
                continue;
            };
            let claims = status.targets.iter().map(|target| target.archived_until_ms);
            backups
                .claims_ms
                .extend(claims.filter(|until_ms| *until_ms > 0));

            let listed = backups.list().await?;
            if listed.restorable.spans.is_empty() {
                continue;
            }
            // Each listing that offers something has the same chance to be the one that is kept.
            listings += 1;
            if rand::random_ratio(1, listings) {
                backups.midway = Some(listed);
            }
        }
        Ok(backups)
    }

    /// Lists the archive, and removes from `claims_ms` the moments that it covers. Those are the
    /// moments that the cluster's status has reported as archived.
    async fn list(&mut self) -> Result<Listed> {
        let listed = Listed::now(&self.site).await?;
        // If the store has gone back to an older state, a missing moment is not the cluster's
        // fault, so all claims are dropped.
        self.claims_ms
            .retain(|at_ms| !listed.covers(*at_ms) && !self.site.services.bucket.has_gone_back());
        Ok(listed)
    }

    /// Waits until the archive reaches past the end of the faults, and returns its listing.
    async fn wait_until_current(&mut self) -> Result<Listed> {
        let healed_ms = true_ms() + self.skew_ms();
        let client = self.client.clone();
        within(PATIENCE, "there is an archive", async || {
            match client.admin().backup_status().await?.targets[..] {
                [] => create(&client).await,
                _ => Ok(()),
            }
        })
        .await?;

        // Nobody asks for a backup now, so after a gap or a loss, the cluster must make one by
        // itself.
        within(2 * PATIENCE, "the present can be restored", async || {
            let status = client.admin().backup_status().await?;
            ensure!(
                status
                    .targets
                    .iter()
                    .all(|target| target.archived_until_ms > healed_ms),
                "{status:?}"
            );
            let listed = self.list().await?;
            let Restorable {
                spans,
                interruption,
                ..
            } = &listed.restorable;
            let is_current = interruption.is_none()
                && spans.last().is_some_and(|span| span.until_ms > healed_ms);
            ensure!(is_current, "{:?}", listed.restorable);
            Ok(listed)
        })
        .await
    }

    /// Checks that the archive covers every moment that the cluster has reported as archived. Then
    /// restores a backup, a point in time, and the archive as it was during the faults, and
    /// compares each with the bank's and the ledger's records.
    pub(super) async fn check(
        mut self,
        ledger: &Ledger,
        bank: &ClosedBank,
        copy: Option<&KeyRingCopy>,
    ) -> Result<()> {
        let last = self.wait_until_current().await?;
        let spans = &last.restorable.spans;
        ensure!(
            self.claims_ms.is_empty(),
            "the status has named {:?}, but the archive has {spans:?}",
            self.claims_ms
        );
        let damage = &last.restorable.damage;
        ensure!(
            damage.is_empty() || self.site.services.bucket.has_gone_back(),
            "the archive is damaged: {damage:?}"
        );

        // Backup number 0 names no backup. Without a moment either, everything is restored.
        let request = |backup_number, at_ms: Option<u64>| RestoreRequest {
            url: URL.to_owned(),
            backup_number,
            until: at_ms.map(Until::AtMs),
            ..RestoreRequest::default()
        };
        let offered: Vec<&Manifest> = last
            .manifests
            .iter()
            .filter(|backup| last.covers(backup.at_ms))
            .collect();
        let backup = offered
            .choose(&mut rand::rng())
            .context("no backup is offered")?;
        let Span { from_ms, until_ms } = *spans
            .choose(&mut rand::rng())
            .context("no moment is offered")?;
        let at_ms = if rand::random() {
            until_ms
        } else {
            rand::random_range(from_ms..=until_ms)
        };

        // The archive's own key ring must do, unless the store has lost it.
        let last_copy = copy.filter(|_| self.site.services.bucket.has_gone_back());
        let mut restores = vec![
            (&last, request(backup.number, None), backup.at_ms, last_copy),
            (&last, request(0, Some(at_ms)), at_ms, last_copy),
        ];
        if let Some(midway) = &self.midway {
            // If `verify` passes, everything must be restorable. Otherwise, the last moment that is
            // offered must be.
            let verified = midway.archive.verify(|_, _| {}).await?;
            let passes = verified.damage.is_empty() && verified.interruption.is_none();
            let until_ms = midway
                .restorable
                .spans
                .last()
                .context("no moment was offered")?
                .until_ms;
            let limit_ms = if passes { None } else { Some(until_ms) };
            // Later erasures have destroyed the keys of the key rings in this archive.
            restores.push((midway, request(0, limit_ms), until_ms, copy));
        }

        for (listed, request, at_ms, copy) in restores {
            let description = format!("{request:?}, offered as {at_ms} in {:?}", listed.restorable);
            let is_everything = request.backup_number == 0 && request.until.is_none();
            let latest_ms = if is_everything {
                u64::MAX
            } else {
                at_ms + self.skew_ms()
            };

            let spare = Spare::start(&self.site, listed.bucket.snapshot(), copy).await?;
            spare
                .restore(request)
                .await
                .with_context(|| description.clone())?;
            bank.check(&spare.client, at_ms - self.skew_ms()..=latest_ms)
                .await
                .with_context(|| description.clone())?;
            ledger
                .check(&spare.client, at_ms - self.skew_ms()..=latest_ms)
                .await
                .context(description)?;
            super::post::check(&spare.client)
                .await
                .context("in a restored cluster")?;
            metrics::counter!("operator_restores").increment(1);
        }
        Ok(())
    }

    fn skew_ms(&self) -> u64 {
        if self.site.progress.had_wrong_clock.load(Ordering::Relaxed) {
            SKEW_AFTER_WRONG_CLOCK_MS
        } else {
            SKEW_MS
        }
    }
}

/// Sets how often the logs are archived, makes the first backup, and schedules further ones.
async fn begin_archive(client: &Client, interval_ms: u64, schedule: BackupSchedule) -> Result<()> {
    set(client, "archive_interval_ms", interval_ms).await?;
    create(client).await?;
    client.admin().schedule_backups(schedule).await?;
    Ok(())
}

/// Begins a backup.
pub(super) async fn create(client: &Client) -> Result<()> {
    let request = CreateBackupRequest {
        url: URL.to_owned(),
        full: rand::random_ratio(1, 4),
        once: false,
    };
    Ok(client.admin().create_backup(request).await.map(drop)?)
}
