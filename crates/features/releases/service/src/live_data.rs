//! The checks that read the data shards.

use std::collections::BTreeSet;

use cirrus_proto::internal::v1::StoredSchema;
use cirrus_proto::v1::{ListTimersRequest, ReleaseCheck};
use cirrus_proto::{Failure, counted};
use cirrus_sql_service::Rollouts;
use cirrus_timers::Timers;
use tokio::time::Instant;

use crate::findings::Findings;
use crate::references::libraries_of;

/// How many databases of each schema are tried.
const TRIALS_MAX: usize = 1000;
/// They are chosen among this many, since listing millions would take longer than a request may.
const COUNTED_MAX: usize = 100_000;
const TIMERS_PER_PAGE: u32 = 1000;

/// Upgrades copies of a schema's databases.
pub(crate) async fn check_migrations(
    rollouts: &Rollouts,
    schema: &StoredSchema,
    findings: &mut Findings,
    last_start: Instant,
    deadline: Instant,
) -> Result<(), Failure> {
    let dbname = &schema.dbname;
    let outcome = rollouts
        .try_upgrades(schema, TRIALS_MAX, COUNTED_MAX, last_start, deadline)
        .await?;
    let total = outcome.databases as usize;
    let tried = outcome.trials.len();
    if total == 0 {
        return Ok(());
    }

    let at_least = if total >= COUNTED_MAX {
        "at least "
    } else {
        ""
    };
    let databases = counted(total, "database");
    findings.summarize(format!(
        "schema {dbname} tried on {tried} of {at_least}{databases}"
    ));
    if tried < total {
        findings.warn(format!(
            "schema {dbname} was not tried on all its databases, and a database that cannot be \
             upgraded rejects writes. To upgrade all databases before a deploy, use `cirrus sql \
             schema set --rollout`"
        ));
    }

    for trial in outcome.trials {
        if let Some(failure) = trial.failure {
            let user = trial.database.unwrap_or_default().user;
            let subject = format!("database {}/{dbname}", user.escape_ascii());
            findings.refuse_for(ReleaseCheck::Migrations, subject, &failure.into());
        }
    }
    Ok(())
}

/// Looks for timers and messages that wait for one of the removed functions.
pub(crate) async fn check_timers(
    timers: &Timers,
    removed: &BTreeSet<String>,
    findings: &mut Findings,
    deadline: Instant,
) -> Result<(), Failure> {
    for library in libraries_of(removed) {
        for procedure in find_awaited(timers, library, removed, deadline).await? {
            let message = format!(
                "the release removes this procedure, but timers or messages still wait for it: \
                 see `cirrus proc timers --procedure {procedure}`"
            );
            findings.refuse(ReleaseCheck::References, procedure, message);
        }
    }
    Ok(())
}

/// Returns the removed functions on the first page of a library's timers that has any.
async fn find_awaited(
    timers: &Timers,
    library: &str,
    removed: &BTreeSet<String>,
    deadline: Instant,
) -> Result<BTreeSet<String>, Failure> {
    let mut request = ListTimersRequest {
        procedure: library.to_owned(),
        page_size: TIMERS_PER_PAGE,
        ..Default::default()
    };
    loop {
        let page = timers.list(request.clone(), deadline).await?;
        let handlers = page.timers.into_iter().map(|timer| timer.procedure);
        let awaited: BTreeSet<String> = handlers.filter(|name| removed.contains(name)).collect();
        if !awaited.is_empty() || page.next_page_token.is_empty() {
            return Ok(awaited);
        }
        request.page_token = page.next_page_token;
    }
}
