//! Payments are refused, and arrive again once they could succeed. Each copy must get the first
//! refusal, also from a new leader and after a split.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::{Client, ClientError};
use cirrus_proto::Reason;
use cirrus_proto::v1::{self, compare, transact_operation, write_condition, write_operation};
use cirrus_tests::node_client::call_request;
use cirrus_tests::sql::{database, execute_request, statement};

use super::SHARD;
use super::cluster::Cluster;
use super::planned_changes::split;

/// Enough for payers in every shard. Most payments therefore cross shards.
const PAYERS: usize = 16;
const PAYEE: &str = "payee";

/// The procedure returns nothing, which must not discard its writes.
const LIBRARY: &str = "
function pay(payer)
    kv.incr('payee')
    kv.incr(payer)
end";

#[derive(Clone, Copy, Debug)]
enum Payment {
    Increment,
    Batch,
    TransactWithCondition,
    TransactWithComparison,
    Call,
    Sql,
    /// A connection's statement that the executor runs.
    Statement,
    /// A connection's statement that runs on a private copy.
    SchemaChange,
}

const PAYMENTS: [Payment; 8] = [
    Payment::Increment,
    Payment::Batch,
    Payment::TransactWithCondition,
    Payment::TransactWithComparison,
    Payment::Call,
    Payment::Sql,
    Payment::Statement,
    Payment::SchemaChange,
];
/// All kinds of payments but `Increment` and those with SQL add 1 to the payee's counter.
const CREDITS_PER_PAYER: usize = PAYMENTS.len() - 4;

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    cluster.block_on(create_blocked_accounts(client.clone()))??;
    cluster.block_on(check_refusals(client.clone()))??;

    cluster.block_on(unblock_accounts(client.clone()))??;
    cluster.block_on(check_refusals(client.clone()))??;

    let leader = cluster.leader_of(SHARD)?;
    cluster.kill(leader, true);
    cluster.block_on(check_refusals(client.clone()))??;
    cluster.start_again(&[leader])?;
    // After a restart, the leaders are spread again.
    cluster.run_for(Duration::from_secs(10))?;

    split(cluster, &client)?;
    cluster.block_on(check_refusals(client.clone()))??;
    cluster.block_on(check_new_ids_succeed(client))?
}

fn payers() -> impl Iterator<Item = String> {
    (0..PAYERS).map(|number| format!("payer-{number}"))
}

fn mandate_key(payer: &str) -> String {
    format!("{{{payer}}}.mandate")
}

fn sql(payer: &str, text: &str) -> v1::SqlExecuteRequest {
    execute_request(database(payer, "bank"), vec![statement(text, [])])
}

/// Each payer has a counter that is no number, no mandate, and a balance of 0.
async fn create_blocked_accounts(client: Client) -> Result<()> {
    client.admin().upload_library("bank", LIBRARY).await?;
    for payer in payers() {
        client.put(&payer, "blocked").await?;
        for text in [
            "CREATE TABLE account (balance CHECK (balance >= 0))",
            "INSERT INTO account VALUES (0)",
        ] {
            client.raw().send(sql(&payer, text)).await?;
        }
    }
    Ok(())
}

async fn unblock_accounts(client: Client) -> Result<()> {
    client
        .raw()
        .send(sql(PAYEE, "CREATE TABLE account (balance)"))
        .await?;
    for payer in payers() {
        client.put(&payer, "100").await?;
        client.put(mandate_key(&payer), "signed").await?;
        let deposit = sql(&payer, "UPDATE account SET balance = 2");
        client.raw().send(deposit).await?;
        client
            .raw()
            .send(sql(&payer, "CREATE TABLE voucher (code)"))
            .await?;
    }
    Ok(())
}

async fn check_refusals(client: Client) -> Result<()> {
    for payer in payers() {
        for payment in PAYMENTS {
            let outcome = payment.send(&client, &payer, 1).await;
            let reason = outcome.as_ref().err().and_then(ClientError::reason);
            ensure!(
                reason == Some(payment.refusal()),
                "{payment:?} of {payer}: {outcome:?}"
            );
        }
    }

    // The database is missing at first, and a late copy must not remove it.
    let removal = v1::SqlRemoveRequest {
        database: Some(database(PAYEE, "bank")),
        request_id: Some(v1::RequestId {
            client_id: "removal".into(),
            sequence: 1,
            ..Default::default()
        }),
    };
    let outcome = client.raw().send(removal).await;
    let reason = outcome.as_ref().err().and_then(ClientError::reason);
    ensure!(reason == Some(Reason::DatabaseNotFound), "{outcome:?}");

    ensure!(
        client.get(PAYEE).await?.is_none(),
        "a refused payment was credited"
    );
    Ok(())
}

async fn check_new_ids_succeed(client: Client) -> Result<()> {
    for payer in payers() {
        for payment in PAYMENTS {
            payment.send(&client, &payer, 2).await?;
        }
    }

    let credits = client.increment(PAYEE, 0).await?;
    ensure!(
        credits as usize == PAYERS * CREDITS_PER_PAYER,
        "the payee has {credits} credits"
    );
    Ok(())
}

impl Payment {
    /// Returns why a blocked account refuses this payment.
    fn refusal(self) -> Reason {
        match self {
            Payment::Increment | Payment::TransactWithComparison | Payment::Call => {
                Reason::NotANumber
            }
            Payment::Batch | Payment::TransactWithCondition => Reason::ConditionFailed,
            Payment::Sql | Payment::Statement => Reason::SqlConstraint,
            Payment::SchemaChange => Reason::SqlInvalid,
        }
    }

    async fn send(self, client: &Client, payer: &str, sequence: u64) -> Result<(), ClientError> {
        let raw = client.raw();
        let request_id = Some(v1::RequestId {
            client_id: format!("{payer}/{self:?}").into(),
            sequence,
            ..Default::default()
        });

        match self {
            Payment::Increment => {
                let mut request = increment(payer);
                request.request_id = request_id;
                raw.send(request).await?;
            }
            Payment::Batch => {
                raw.send(batch(payer, request_id)).await?;
            }
            Payment::TransactWithCondition => {
                let mut request = credit(request_id);
                let operation = Some(transact_operation::Operation::Put(use_mandate(payer)));
                request.success.push(v1::TransactOperation { operation });
                raw.send(request).await?;
            }
            Payment::TransactWithComparison => {
                let mut request = credit(request_id);
                request.compare.push(has_at_least_50(payer));
                raw.send(request).await?;
            }
            Payment::Call => {
                let mut request = call_request("bank.pay", payer, &[]);
                request.request_id = request_id;
                raw.send(request).await?;
            }
            Payment::Statement => {
                let text = "UPDATE account SET balance = balance - 1";
                run_statement(client, payer, text, request_id).await?;
            }
            Payment::SchemaChange => {
                run_statement(client, payer, "DROP TABLE voucher", request_id).await?;
            }
            Payment::Sql => {
                let mut request = sql(payer, "UPDATE account SET balance = balance - 1");
                request.request_id = request_id;
                raw.send(request).await?;
            }
        }
        Ok(())
    }
}

async fn run_statement(
    client: &Client,
    payer: &str,
    text: &str,
    request_id: Option<v1::RequestId>,
) -> Result<(), ClientError> {
    let request = v1::SqlRunRequest {
        database: Some(database(payer, "bank")),
        action: Some(v1::sql_run_request::Action::Statement(statement(text, []))),
        request_id,
        ..Default::default()
    };
    match client.raw().send(request).await?.failure {
        Some(failure) => Err(cirrus_proto::Failure::from(failure).into()),
        None => Ok(()),
    }
}

fn increment(key: &str) -> v1::IncrementRequest {
    v1::IncrementRequest {
        key: key.to_owned().into(),
        delta: 1,
        ..Default::default()
    }
}

fn use_mandate(payer: &str) -> v1::PutRequest {
    let kind = Some(write_condition::Kind::IfPresent(true));
    v1::PutRequest {
        key: mandate_key(payer).into(),
        value: "used".into(),
        condition: Some(v1::WriteCondition { kind }),
        ..Default::default()
    }
}

fn has_at_least_50(payer: &str) -> v1::Compare {
    v1::Compare {
        key: payer.to_owned().into(),
        operator: compare::Operator::GreaterOrEqual.into(),
        target: Some(compare::Target::Number(50)),
    }
}

fn credit(request_id: Option<v1::RequestId>) -> v1::TransactRequest {
    let operation = Some(transact_operation::Operation::Increment(increment(PAYEE)));
    v1::TransactRequest {
        success: vec![v1::TransactOperation { operation }],
        request_id,
        ..Default::default()
    }
}

fn batch(payer: &str, request_id: Option<v1::RequestId>) -> v1::BatchRequest {
    let writes = [
        write_operation::Operation::Increment(increment(PAYEE)),
        write_operation::Operation::Put(use_mandate(payer)),
    ];
    let operations = writes.map(|write| v1::WriteOperation {
        operation: Some(write),
    });
    v1::BatchRequest {
        operations: operations.into(),
        request_id,
    }
}
