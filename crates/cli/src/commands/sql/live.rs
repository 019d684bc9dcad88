//! `cirrus sql query --watch`: prints a query's result whenever it changes.

use cirrus_client::raw::LiveResult;
use cirrus_client::v1::SqlQueryRequest;
use cirrus_client::v1::live_query::Query;

use super::results;
use crate::arguments::{Format, Global};
use crate::failure::{CommandError, Outcome};
use crate::output;

/// Runs until it is interrupted, or the query has ended.
pub(super) async fn run(global: &Global, request: SqlQueryRequest) -> Outcome {
    let mut live = global.client().await?.raw().live(Query::Sql(request));
    let mut is_first = true;
    loop {
        let result = live.next().await;
        if !is_first && global.output == Format::Table {
            output::line("")?;
        }
        is_first = false;

        match result {
            Ok(LiveResult::Sql(response)) => results::print(global.output, &response.results)?,
            Ok(LiveResult::Call(_)) => {
                let problem = "the node sent a procedure's result instead of a SQL result; this \
                               is a bug in Cirrus, please report it";
                return Err(CommandError::local(problem));
            }
            Err(error) if live.has_ended() => return Err(error.into()),
            Err(error) => output::explain(format!("{error}; waiting for a change")),
        }
    }
}
