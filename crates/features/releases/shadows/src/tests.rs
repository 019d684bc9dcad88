//! Tests what a node keeps of a shadow, with a catalog in memory.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use cirrus_catalog::WithoutSql;
use cirrus_evaluator::{EvaluatorSettings, NodeContext, ProcedureSettings, RightsSettings};
use cirrus_kv::{MemoryView, effect};
use cirrus_platform::SystemClock;
use cirrus_proto::internal::v1::{Effect, StoredCandidate, StoredSchema, Table};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_proto::v1::{DefinitionKind, ReleaseAction, ReleaseChange, ReleasePlan, Shadow};
use cirrus_quarantine::{Quarantine, QuarantineSettings};
use prost::Message;

use super::Shadows;

const NODE_ID: u64 = 1;
const STARTS_AT_MS: u64 = 1000;
const ENDS_AT_MS: u64 = 2000;
const SHADOW_ID: u64 = STARTS_AT_MS;

fn context() -> NodeContext {
    let settings = EvaluatorSettings {
        node_id: NODE_ID,
        limits: Limits::DEFAULT,
        procedures: ProcedureSettings::default(),
        lua_extensions: &[],
    };
    let quarantine = Quarantine::new(QuarantineSettings {
        node_id: NODE_ID,
        encrypts: false,
        clock: SystemClock::default(),
    });
    NodeContext::new(
        settings,
        RightsSettings::default(),
        Arc::new(quarantine),
        Arc::new(WithoutSql),
    )
}

fn put(key: &'static str, record: &impl Message) -> Effect {
    effect::put(Table::Catalog, key.into(), record.encode_to_vec().into())
}

/// Returns a catalog with a running shadow, whose release adds the schema "notes".
fn catalog_with_shadow() -> MemoryView {
    let schema = StoredSchema {
        dbname: "notes".to_owned(),
        version: 1,
        // With a plan, loading the schema runs no SQL.
        plan: Some(Default::default()),
        ..Default::default()
    };
    let candidate = StoredCandidate {
        effects: vec![put("sql-schema/notes", &schema)],
        ..Default::default()
    };

    let change = ReleaseChange {
        kind: DefinitionKind::Schema.into(),
        name: "notes".to_owned(),
        action: ReleaseAction::Added.into(),
        ..Default::default()
    };
    let plan = ReleasePlan {
        project: "app".to_owned(),
        changes: vec![change],
        ..Default::default()
    };
    let shadow = Shadow {
        id: SHADOW_ID,
        plan: Some(plan),
        ends_at_ms: ENDS_AT_MS,
        running: true,
        ..Default::default()
    };

    let mut catalog = MemoryView::new();
    catalog.apply(&[
        put("shadow/app", &shadow),
        put("shadow-candidate/app", &candidate),
    ]);
    catalog
}

#[tokio::test]
async fn a_shadow_that_has_ended_keeps_no_schemas_in_memory() {
    let shadows = Shadows::new(&context(), SqlLimits::DEFAULT);
    let catalog = catalog_with_shadow();
    shadows.adopt(&catalog, STARTS_AT_MS, SHADOW_ID).unwrap();

    let shadow = shadows.find(SHADOW_ID).unwrap();
    assert!(shadow.gaps.is_empty(), "{:?}", shadow.gaps);
    let candidate = shadow.candidate.load_full().unwrap();
    let schema = Arc::downgrade(&candidate.schemas["notes"]);
    drop(candidate);

    shadows.expire(ENDS_AT_MS - 1);
    assert!(schema.upgrade().is_some());

    shadows.expire(ENDS_AT_MS);
    assert!(schema.upgrade().is_none());
    assert!(shadows.find(SHADOW_ID).is_some(), "its findings must stay");
}
