//! Imports and deletes many accounts, as fast as the cluster takes it.

use std::ops::Range;

use anyhow::Result;
use cirrus_client::{Batch, Client};
use futures::{StreamExt as _, stream};

use crate::microblog::Microblog;
use crate::model::{Digest, Expected};
use crate::population::is_prolific;

const ACCOUNTS_IN_FLIGHT: usize = 16;
const BATCH_KEYS_MAX: usize = 1000;

/// Writes the accounts' keys in batches, as a migration from another system would. With one call
/// for each post, the full size would take tens of millions of calls.
pub(crate) async fn import(blog: &Microblog, client: &Client, numbers: Range<u32>) -> Result<()> {
    change_accounts(blog, "importing", numbers.collect(), async |number| {
        let account = blog.population.imported_account(number);
        let handle_record = account.handle_record();
        let tagged_records = account.tagged_records();

        for records in tagged_records.chunks(BATCH_KEYS_MAX) {
            let mut batch = Batch::new();
            for record in records {
                batch = batch.put(&record.key, &record.value);
            }
            client.batch(batch).await?;
        }
        client.put(&handle_record.key, &handle_record.value).await?;

        let digest = Digest::of(&handle_record, &tagged_records);
        Ok(Expected::Records(digest))
    })
    .await
}

/// Calls the example's procedure that deletes an account, for each prolific one. Timers then delete
/// most of the keys.
pub(crate) async fn delete_prolific(
    blog: &Microblog,
    client: &Client,
    numbers: Range<u32>,
) -> Result<()> {
    let prolific = numbers.filter(|&number| is_prolific(number)).collect();
    change_accounts(blog, "deleting", prolific, async |number| {
        let account = blog.population.new_account(number);
        client
            .call("accounts.delete", &account.id, [&account.session])
            .await?;
        Ok(Expected::Nothing)
    })
    .await
}

/// Runs `change` for several accounts at a time, and enters each outcome into the model.
async fn change_accounts(
    blog: &Microblog,
    activity: &str,
    numbers: Vec<u32>,
    change: impl AsyncFn(u32) -> Result<Expected>,
) -> Result<()> {
    let change_and_record = async |number: u32| match change(number).await {
        Ok(expected) => {
            blog.model.set(number, expected);
            Ok(())
        }
        Err(error) => {
            blog.model.set(number, Expected::Unknown);
            let violation = error.context(format!("{activity} @user{number}"));
            blog.violations.record(&violation)
        }
    };

    let total = numbers.len();
    let mut outcomes = stream::iter(numbers)
        .map(&change_and_record)
        .buffer_unordered(ACCOUNTS_IN_FLIGHT);
    let mut done = 0;
    while let Some(outcome) = outcomes.next().await {
        outcome?;
        done += 1;
        blog.progress
            .set(format!("{activity}: {done} of {total} accounts"));
    }
    Ok(())
}
