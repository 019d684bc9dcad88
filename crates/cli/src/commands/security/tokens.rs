//! `cirrus token` and `cirrus auth`.

use std::ffi::OsString;

use bytes::Bytes;
use cirrus_client::v1::change_access_request::Change;
use cirrus_client::v1::test_access_request::Subject;
use cirrus_client::v1::{CreateTokenRequest, SqlDatabase, TestAccessRequest};
use serde_json::json;

use super::{change, conclude};
use crate::arguments::{AuthCommand, Global, TokenArgs, TokenCommand};
use crate::failure::{CommandError, Outcome};
use crate::output::{self, argument_bytes, on_one_line, time};

/// No account's name is this long, and every token is longer.
const NAME_BYTES_MAX: usize = 64;

pub(super) async fn token(global: &Global, command: TokenCommand) -> Outcome {
    match command {
        TokenCommand::Create(TokenArgs {
            account,
            ttl,
            only_user,
            read_only,
            only_roles,
        }) => {
            let account = account.unwrap_or_default();
            let only_user = only_user.unwrap_or_default().into();
            let request = CreateTokenRequest {
                account,
                ttl_ms: ttl,
                only_user,
                read_only,
                only_roles,
            };
            let created = global.client().await?.admin().create_token(request).await?;
            let object = json!({ "token": created.token, "id": format!("{:016x}", created.id), "expires_at_ms": created.expires_at_ms });
            conclude(global, &created.token, &object, true)
        }
        TokenCommand::Revoke { token } => {
            let id = match u64::from_str_radix(&token, 16) {
                Ok(id) if token.len() == 16 => id,
                _ => {
                    let request = TestAccessRequest {
                        subject: Some(Subject::Token(token)),
                        ..Default::default()
                    };
                    global
                        .client()
                        .await?
                        .admin()
                        .test_access(request)
                        .await?
                        .token_id
                }
            };
            if id == 0 {
                return Err(CommandError::local(
                    "a JWT cannot be revoked here: let it expire, or change its roles",
                ));
            }
            change(
                global,
                Change::RevokeToken(id),
                &format!("No token with the id {id:016x} is valid any more."),
            )
            .await
        }
    }
}

/// Returns the actions that a request needs, and the rest of the question.
fn question(words: Vec<OsString>) -> Result<(Vec<String>, TestAccessRequest), CommandError> {
    let words: Vec<Bytes> = words.into_iter().map(argument_bytes).collect();
    let verb = String::from_utf8_lossy(&words[0]);
    let mut request = TestAccessRequest::default();
    let actions = match &*verb {
        "get" | "scan" | "watch" => vec!["read"],
        "put" | "delete" => vec!["write"],
        "incr" => vec!["write", "read"],
        "query" => vec!["sql", "read"],
        "exec" => vec!["sql", "write", "read"],
        "ddl" => vec!["ddl", "write", "read"],
        action => vec![action],
    };
    match (&*verb, &words[1..]) {
        ("get" | "put" | "delete" | "incr" | "read" | "write", [key]) => request.key = key.clone(),
        ("scan" | "watch", prefix @ ([] | [_])) => {
            request.prefix = Some(prefix.first().cloned().unwrap_or_default())
        }
        ("query" | "exec" | "ddl", [name]) if name.contains(&b'/') => {
            let slash = name
                .iter()
                .rposition(|byte| *byte == b'/')
                .unwrap_or_default();
            let dbname = String::from_utf8_lossy(&name[slash + 1..]).into_owned();
            request.database = Some(SqlDatabase {
                user: name.slice(..slash),
                dbname,
                dbfile: 0,
            });
        }
        ("call", [procedure, key]) => {
            request.procedure = String::from_utf8_lossy(procedure).into_owned();
            request.key = key.clone();
        }
        ("upload" | "schema" | "cluster" | "backup" | "access" | "audit", []) => {}
        _ => {
            return Err(CommandError::local(
                "write get|put|delete|incr KEY, scan|watch PREFIX, query|exec|ddl USER/DBNAME, \
                 call PROCEDURE KEY, or one of upload, schema, cluster, backup, access and audit",
            ));
        }
    }
    Ok((actions.into_iter().map(str::to_owned).collect(), request))
}

pub(super) async fn auth(global: &Global, command: AuthCommand) -> Outcome {
    let AuthCommand::Test { who, request } = command else {
        let own = global
            .client()
            .await?
            .admin()
            .test_access(TestAccessRequest::default())
            .await?;
        let expires = if own.expires_at_ms == 0 {
            "never".to_owned()
        } else {
            time(own.expires_at_ms)
        };
        let only_user = output::cell(&own.only_user);
        let token_id = (own.token_id != 0).then(|| format!("{:016x}", own.token_id));
        let rows = [
            ["caller", &own.caller],
            ["roles", &on_one_line(&own.roles.join(","))],
            ["expires", &expires],
            ["token", token_id.as_deref().unwrap_or_default()],
            [
                "only user",
                if own.only_user.is_empty() {
                    ""
                } else {
                    &only_user
                },
            ],
            ["only roles", &on_one_line(&own.only_roles.join(","))],
            ["read only", if own.read_only { "yes" } else { "" }],
        ]
        .map(|row| row.map(str::to_owned));
        let rows = rows.into_iter().filter(|[_, value]| !value.is_empty());
        let mut object = json!({
            "caller": own.caller, "roles": own.roles, "expires_at_ms": own.expires_at_ms, "token_id": token_id,
            "only_roles": own.only_roles, "read_only": own.read_only,
        });
        object.as_object_mut().into_iter().for_each(|object| {
            cirrus_proto::json::insert_bytes(object, "only_user", &own.only_user)
        });
        return conclude(
            global,
            &output::table_text(output::table([]).add_rows(rows)),
            &object,
            true,
        );
    };
    let (actions, request) = question(request)?;
    let subject = Some(if who.len() > NAME_BYTES_MAX {
        Subject::Token(who)
    } else {
        Subject::Account(who)
    });
    let client = global.client().await?;
    let mut answer = Default::default();
    for action in actions {
        answer = client
            .admin()
            .test_access(TestAccessRequest {
                subject: subject.clone(),
                action,
                ..request.clone()
            })
            .await?;
        if !answer.allowed {
            break;
        }
    }
    let text = format!(
        "{} for {}: {}",
        if answer.allowed { "allowed" } else { "denied" },
        answer.caller,
        on_one_line(&answer.rule)
    );
    conclude(
        global,
        &text,
        &json!({ "allowed": answer.allowed, "caller": answer.caller, "rule": answer.rule }),
        answer.allowed,
    )
}
