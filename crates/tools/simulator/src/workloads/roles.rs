//! Grants and revokes rights while the faults go on, and checks that an acknowledged change is in
//! force on every node.

use anyhow::{Result, ensure};
use cirrus_client::{Authorization, Client, ClientConfig, ClientError};
use cirrus_proto::Reason;
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{
    ChangeAccessRequest, CreateTokenRequest, CreateTokenResponse, LibraryRoles, Role, SetAccount,
};
use cirrus_tests::wait::within;
use cirrus_tests::{bank, post};

use super::Site;
use crate::contention;
use crate::progress::PATIENCE;

/// Longer than any clock is wrong.
pub(super) const TOKEN_TTL_MS: u64 = 20 * 24 * 60 * 60 * 1000;

fn is_denial(error: &ClientError) -> bool {
    matches!(
        error.reason(),
        Some(Reason::PermissionDenied | Reason::Unauthenticated)
    )
}

async fn change(client: &Client, change: Change) -> Result<()> {
    Ok(client
        .admin()
        .change_access(ChangeAccessRequest {
            change: Some(change),
        })
        .await
        .map(drop)?)
}

async fn set_account(client: &Client, name: &str, roles: &[&str]) -> Result<()> {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    change(
        client,
        Change::SetAccount(SetAccount {
            name: name.to_owned(),
            roles,
            ..Default::default()
        }),
    )
    .await
}

async fn set_role(client: &Client, name: &str, rule: &str) -> Result<()> {
    let role = Role {
        name: name.to_owned(),
        rules: vec![rule.to_owned()],
    };
    change(client, Change::SetRole(role)).await
}

async fn set_library(client: &Client, name: &str, roles: &[&str]) -> Result<()> {
    let library = LibraryRoles {
        library: name.to_owned(),
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
    };
    change(client, Change::SetLibrary(library)).await
}

async fn token(client: &Client, account: &str) -> Result<CreateTokenResponse> {
    let request = CreateTokenRequest {
        account: account.to_owned(),
        ttl_ms: TOKEN_TTL_MS,
        ..Default::default()
    };
    Ok(client.admin().create_token(request).await?)
}

/// Makes the cluster check rights, and the client its administrator. Returns the client's token.
pub(crate) async fn enforce(client: &Client) -> Result<String> {
    let issued = within(PATIENCE, "the administrator has a token", async || {
        set_role(client, "writer", "allow read,write").await?;
        set_library(client, bank::LIBRARY_NAME, &["writer"]).await?;
        set_library(client, super::backfills::LIBRARY_NAME, &["writer"]).await?;
        set_library(client, super::pipelines::LIBRARY_NAME, &["writer"]).await?;
        set_account(client, "operator", &["writer"]).await?;

        set_role(client, "postman", post::RULE).await?;
        set_library(client, post::LIBRARY_NAME, &["procedure", "postman"]).await?;

        set_role(client, "contender", contention::RULE).await?;
        let roles = ["procedure", "writer", "contender"];
        set_library(client, contention::LIBRARY_NAME, &roles).await?;

        token(client, "operator").await
    })
    .await?;

    // If an attempt has taken effect although it failed, the next one is denied.
    within(PATIENCE, "rights are checked", async || match set_account(
        client,
        "operator",
        &["admin"],
    )
    .await
    {
        Err(error) if error.downcast_ref().is_some_and(is_denial) => Ok(()),
        answer => answer,
    })
    .await?;

    client.authorization().set_token(&issued.token)?;
    within(PATIENCE, "all shards check them", async || {
        set_account(client, "operator", &["admin"]).await
    })
    .await?;
    Ok(issued.token)
}

/// Grants and revokes access repeatedly, and checks that both take effect at once. Each round has a
/// new account, so that a request which arrives late cannot undo a later one.
pub(super) async fn run(client: Client, config: ClientConfig, site: Site) -> Result<()> {
    let pause_ms_max = if site.settings.focus.is_narrow() {
        3000
    } else {
        12_000
    };
    let mut round = 0;
    while site.goes_on(pause_ms_max).await {
        round += 1;
        let account = format!("guest-{round}");
        let config = ClientConfig {
            authorization: Authorization::default(),
            ..config.clone()
        };
        let prepare = async {
            set_account(&client, &account, &["writer"]).await?;
            let issued = token(&client, &account).await?;
            config.authorization.set_token(&issued.token)?;
            anyhow::Ok((Client::connect(config.clone()).await?, issued.id))
        };
        // Any request may fail during a fault.
        let Ok((guest, token_id)) = prepare.await else {
            continue;
        };

        let granted = guest.put(account.clone(), "granted").await;
        ensure!(
            !granted.as_ref().is_err_and(is_denial),
            "{account} was denied after its grant: {granted:?}"
        );

        let revocation = if rand::random() {
            Change::RevokeToken(token_id)
        } else {
            Change::DeleteAccount(account.clone())
        };
        if change(&client, revocation).await.is_ok() {
            ensure!(
                guest.get(account.clone()).await.is_err(),
                "{account} has read after its revocation"
            );
            ensure!(
                guest.put(account.clone(), "revoked").await.is_err(),
                "{account} has written after its revocation"
            );
            metrics::counter!("operator_revocations").increment(1);
        }
    }
    Ok(())
}
