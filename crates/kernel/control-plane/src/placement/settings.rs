//! Operators' requests to read and change the cluster's settings.

use cirrus_proto::internal::v1::StoredLayout;
use cirrus_proto::settings::REPLICATION_FACTOR;
use cirrus_proto::v1::change_settings_request::Change;
use cirrus_proto::v1::{
    ChangeSettingsRequest, ChangeSettingsResponse, ClusterSettings, GetSettingsRequest,
    GetSettingsResponse, Setting,
};
use cirrus_proto::{Failure, refused, settings};
use tokio::time::Instant;

use super::Placement;
use super::layout_editor::EditMode;
use crate::planning::Draft;
use crate::status::survey::Freshness;

pub(super) const VERSIONS_KEPT: usize = 20;

impl Placement {
    /// Returns the kept versions of the settings.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED.
    pub async fn get_settings(
        &self,
        _: GetSettingsRequest,
        deadline: Instant,
    ) -> Result<GetSettingsResponse, Failure> {
        let freshness = self.surveyor.try_to_catch_up(deadline).await?;
        Ok(GetSettingsResponse {
            versions: versions(&self.path.cluster.layout()),
            may_be_outdated: freshness == Freshness::Unknown,
        })
    }

    /// Makes a new version of the settings, unless it would equal the current one.
    ///
    /// # Errors
    /// INVALID_FIELD.
    pub async fn change_settings(
        &self,
        request: ChangeSettingsRequest,
        deadline: Instant,
    ) -> Result<ChangeSettingsResponse, Failure> {
        let change = request.change.ok_or_else(|| {
            Failure::invalid_field("change", "must be set to one of set, reset and rollback_to")
        })?;

        let now_ms = self.path.cluster.now_ms();
        let settings = self
            .editor
            .change_layout(EditMode::Store, deadline, move |draft| {
                apply(draft, &change, now_ms)
            })
            .await?;
        Ok(ChangeSettingsResponse {
            settings: Some(settings),
        })
    }
}

/// Returns the kept versions. The first version of all is 0, in which nothing is set.
fn versions(layout: &StoredLayout) -> Vec<ClusterSettings> {
    if layout.settings.is_empty() {
        vec![ClusterSettings::default()]
    } else {
        layout.settings.clone()
    }
}

/// Adds a version with the change to the draft, unless it changes nothing. Returns the version that
/// is then the current one.
fn apply(draft: &mut Draft, change: &Change, now_ms: u64) -> Result<ClusterSettings, Failure> {
    let mut versions = versions(&draft.layout);
    let current = versions.last().cloned().unwrap_or_default();

    let mut values = current.values.clone();
    let event = match change {
        Change::Set(Setting { name, value }) => {
            settings::check(name, *value)?;
            values.insert(name.clone(), *value);
            format!("{name} is {value}")
        }
        Change::Reset(name) => {
            values.remove(settings::find(name)?.name);
            format!("{name} has its default again")
        }
        Change::RollbackTo(version) => {
            let Some(earlier) = versions.iter().find(|earlier| earlier.version == *version) else {
                let first = versions[0].version;
                let last = current.version;
                let problem = format!(
                    "must be a version in the settings history, {first} to {last}, not {version}"
                );
                return Err(Failure::invalid_field("rollback_to", problem));
            };
            values.clone_from(&earlier.values);
            format!("the values of version {version} apply again")
        }
    };
    if values == current.values {
        return Ok(current);
    }
    if let Some(factor) = values.get(REPLICATION_FACTOR.name) {
        check_replication_factor(*factor, &draft.layout)?;
    }

    let next = ClusterSettings {
        version: current.version.saturating_add(1),
        changed_at_ms: now_ms,
        values,
    };
    draft
        .events
        .push(format!("settings, version {}: {event}", next.version));
    versions.push(next.clone());
    let surplus = versions.len().saturating_sub(VERSIONS_KEPT);
    draft.layout.settings = versions.split_off(surplus);
    Ok(next)
}

/// Refuses to raise the replication factor above the number of nodes. The current factor may be
/// above it already, and may stay or be lowered.
fn check_replication_factor(factor: u64, layout: &StoredLayout) -> Result<(), Failure> {
    let nodes = layout.staying_nodes() as u64;
    let is_raised = factor > layout.setting(&REPLICATION_FACTOR);
    if is_raised && factor > nodes {
        let text = format!(
            "{factor} replicas need {factor} nodes, and the cluster has {nodes}; add nodes first \
             with `cirrus cluster add`"
        );
        return Err(refused(text));
    }
    Ok(())
}
