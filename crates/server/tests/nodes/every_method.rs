//! Every public method of every protocol is authenticated, authorized, charged and audited, or is
//! listed here as open.
//!
//! The methods come from the descriptors and from the router's own table, so a new one fails this
//! test until it is listed.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::v1::access_client::AccessClient;
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::pipeline_request::Request as Pipelined;
use cirrus_proto::v1::pipeline_response::Response as Answered;
use cirrus_proto::v1::{self, AuditEvent};
use cirrus_server::ServerConfig;
use futures::TryStreamExt as _;
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;
use tonic::body::Body;
use tower_service::Service as _;

use super::tenants::{as_node, sphivedb_call};
use super::{BOUND, Node, put};

/// Need no credentials.
const OPEN: &str = "Security/Enroll,grpc.health.v1.Health/Check,grpc.health.v1.Health/Watch,grpc.\
                    reflection.v1.ServerReflection/ServerReflectionInfo,grpc.reflection.v1alpha.\
                    ServerReflection/ServerReflectionInfo,GET /metrics,GET /livez,GET /readyz,GET \
                    /v1/openapi.json,GET /,GET /console/{file}";
/// Need credentials, but no right.
const FOR_EVERY_ACCOUNT: &str =
    "Cluster/Status,Access/CreateToken,Access/TestAccess,GET /v1/status";
/// Need a right that no token for one user can have, so there is no user whose quota they could
/// use.
const FOR_NO_SINGLE_USER: &str = "Sql/List,Access/GetAccess,Access/ChangeAccess,Access/FollowAudit,Access/GetUsage,Backups/\
     CreateBackup,Backups/GetBackupStatus,Backups/ScheduleBackups,Backups/StopBackups,Backups/\
     Restore,Backups/CancelRestore,History/ListUserRestores,History/CancelUserRestore,\
     Cluster/GetMetrics,Cluster/Verify,Cluster/AddNode,Cluster/DrainNode,Cluster/\
     RemoveNode,Cluster/SplitShards,Cluster/GetPlan,Cluster/PauseMoves,Cluster/ListEvents,Cluster/\
     GetSettings,Cluster/ChangeSettings,Cluster/FinalizeUpgrade,Cluster/InitCluster,Cluster/\
     Recover,Cluster/LiftQuarantine,History/RestoreUsers,Procedures/UploadLibrary,Procedures/\
     SetLibraryLimits,Procedures/\
     ListLibraries,Procedures/ListLibraryVersions,Procedures/GetLibrary,Procedures/DeleteLibrary,\
     Procedures/ListRunningCalls,Procedures/FollowLogs,Procedures/KillCall,Procedures/\
     ScheduleProcedure,Procedures/ListSchedules,Procedures/DeleteSchedule,Procedures/ListTimers,\
     Procedures/ChangeMatchingTimers,Procedures/PauseTimers,Procedures/ResumeTimers,\
     Procedures/ListTimerJobs,Procedures/CancelTimerJob,Procedures/ListCallErrors,\
     Cluster/GetLogFilter,Cluster/SetLogFilter,Cluster/GetDiagnostics,Cluster/StopNode,\
     Cluster/RestartNode,Cluster/ListJobs,\
     Procedures/StartBackfill,Procedures/ListBackfills,Procedures/ChangeBackfill,\
     Procedures/ListTimerPauses,Procedures/ImportTimers,Cluster/Top,Cluster/KillActivity,\
     Procedures/ChangeTimers,Procedures/LintLibrary,Procedures/TestLibrary,Security/\
     GetSecurityStatus,Security/InviteNode,Security/IssueCertificate,Security/RotateAuthority,\
     Security/ConfirmSavedKey,\
     Security/RotateClusterKeys,Security/ForgetClusterKey,Security/EraseUsers,Sql/PutSchema,Sql/\
     GetSchema,Sql/ListSchemas,Sql/SchemaStatus,Sql/MigrateDatabases,Sql/PutSphivedbSettings,Sql/\
     QueryAll,Sql/TrySchema,Sql/ChangeRollout,Sql/WithdrawSchema,Projects/Deploy,\
     Projects/Promote,\
     Projects/Rollback,Projects/ListReleases,Projects/GetShadow,Projects/StopShadow,\
     KeyValue/ListUsers,GET /v1/users";

fn is_in(list: &str, method: &str) -> bool {
    list.split(',').any(|listed| listed == method)
}

enum Request {
    Grpc(Vec<u8>),
    /// The method and the path, and the body.
    Http(String, String),
}

/// Returns a request with which a user may use a method; `None` if the method is not listed.
fn request(method: &str, user: &str) -> Option<Request> {
    let key = Bytes::from(user.to_owned());
    let prefix = Bytes::from(format!("{{{user}}}"));
    let database = Some(v1::SqlDatabase {
        dbfile: 0,
        user: key.clone(),
        dbname: "notes".into(),
    });
    let statements = vec![v1::SqlStatement {
        sql: "SELECT 1".into(),
        ..Default::default()
    }];
    let get = v1::GetRequest {
        key: key.clone(),
        consistency: 0,
    };
    let put = put(key.clone(), "1");
    let delete = v1::DeleteRequest {
        key: key.clone(),
        ..Default::default()
    };
    let increment = v1::IncrementRequest {
        key: key.clone(),
        ..Default::default()
    };
    let operations = vec![v1::WriteOperation {
        operation: Some(v1::write_operation::Operation::Put(put.clone())),
    }];
    let success = vec![v1::TransactOperation {
        operation: Some(v1::transact_operation::Operation::Get(get.clone())),
    }];
    let batch = v1::BatchRequest {
        operations,
        request_id: None,
    };
    let transact = v1::TransactRequest {
        success,
        ..Default::default()
    };
    let call = v1::CallRequest {
        procedure: "shop.run".into(),
        key: key.clone(),
        ..Default::default()
    };
    let execute = v1::SqlExecuteRequest {
        database: database.clone(),
        statements: statements.clone(),
        request_id: None,
    };
    let query = v1::SqlQueryRequest {
        database: database.clone(),
        statements: statements.clone(),
        consistency: 0,
    };
    let pipelined = |request| {
        v1::PipelineRequest {
            id: 1,
            request: Some(request),
            unordered: None,
        }
        .encode_to_vec()
    };
    let http = |target: String, body: &str| Some(Request::Http(target, body.to_owned()));
    Some(Request::Grpc(match method {
        "KeyValue/Get" => get.encode_to_vec(),
        "KeyValue/Put" => put.encode_to_vec(),
        "KeyValue/Delete" => delete.encode_to_vec(),
        "KeyValue/Increment" => increment.encode_to_vec(),
        "KeyValue/Expire" => v1::ExpireRequest {
            key,
            expiry: Some(v1::expire_request::Expiry::Persist(true)),
            ..Default::default()
        }
        .encode_to_vec(),
        "KeyValue/DeleteRange" => v1::DeleteRangeRequest {
            prefix: format!("{{{user}}}").into(),
            ..Default::default()
        }
        .encode_to_vec(),
        "KeyValue/DeleteUser" => v1::DeleteUserRequest {
            user: user.to_owned().into(),
            request_id: None,
        }
        .encode_to_vec(),
        "DELETE /v1/users/{user}" => return http(method.replace("{user}", user), ""),
        "KeyValue/Batch" => batch.encode_to_vec(),
        "KeyValue/Transact" => transact.encode_to_vec(),
        "KeyValue/Pipeline#get" => pipelined(Pipelined::Get(get)),
        "KeyValue/Pipeline#put" => pipelined(Pipelined::Put(put)),
        "KeyValue/Pipeline#delete" => pipelined(Pipelined::Delete(delete)),
        "KeyValue/Pipeline#increment" => pipelined(Pipelined::Increment(increment)),
        "KeyValue/Pipeline#batch" => pipelined(Pipelined::Batch(batch)),
        "KeyValue/Pipeline#transact" => pipelined(Pipelined::Transact(transact)),
        "KeyValue/Pipeline#call" => pipelined(Pipelined::Call(call)),
        "KeyValue/Pipeline#sql_execute" => pipelined(Pipelined::SqlExecute(execute)),
        "KeyValue/Pipeline#sql_query" => pipelined(Pipelined::SqlQuery(query)),
        "Redis/Execute" => {
            let units = vec![v1::RedisUnit {
                commands: "*2\r\n$4\r\nLLEN\r\n$1\r\nl\r\n".into(),
                ..Default::default()
            }];
            v1::RedisExecuteRequest {
                key: prefix,
                within_user: true,
                units,
                ..Default::default()
            }
            .encode_to_vec()
        }
        "KeyValue/Scan" => v1::ScanRequest {
            prefix,
            ..Default::default()
        }
        .encode_to_vec(),
        "KeyValue/Watch" => v1::WatchRequest {
            prefix,
            ..Default::default()
        }
        .encode_to_vec(),
        "Changes/Follow" => v1::FollowRequest {
            user: key,
            ..Default::default()
        }
        .encode_to_vec(),
        "Procedures/Call" => call.encode_to_vec(),
        "Live/Subscribe" => {
            let query = Some(v1::live_query::Query::Sql(query));
            v1::SubscribeRequest {
                queries: vec![v1::LiveQuery {
                    query,
                    ..Default::default()
                }],
            }
            .encode_to_vec()
        }
        "Sql/Execute" => execute.encode_to_vec(),
        "Sql/Query" => query.encode_to_vec(),
        "Sql/QueryStream" => v1::SqlQueryStreamRequest {
            database,
            statements,
            consistency: 0,
        }
        .encode_to_vec(),
        "Sql/Run" => {
            let action = statements
                .into_iter()
                .next()
                .map(v1::sql_run_request::Action::Statement);
            v1::SqlRunRequest {
                database,
                action,
                ..Default::default()
            }
            .encode_to_vec()
        }
        "GET /v1/libsql/{user}/{dbname}/{*endpoint}" => {
            return http(format!("GET /v1/libsql/{user}/notes/v3"), "");
        }
        "POST /v1/libsql/{user}/{dbname}/{*endpoint}" => {
            let body = r#"{"requests": [{"type": "execute", "stmt": {"sql": "SELECT 1"}}]}"#;
            return http(format!("POST /v1/libsql/{user}/notes/v2/pipeline"), body);
        }
        "Sql/Remove" => v1::SqlRemoveRequest {
            database,
            request_id: None,
        }
        .encode_to_vec(),
        "Sql/Describe" => v1::SqlDescribeRequest {
            database,
            consistency: 0,
        }
        .encode_to_vec(),
        "Sql/Export" => v1::SqlExportRequest {
            database,
            consistency: 0,
        }
        .encode_to_vec(),
        "Sql/Import" => v1::SqlImportRequest {
            database,
            ..Default::default()
        }
        .encode_to_vec(),
        "History/Get" => v1::HistoryGetRequest { key, moment: None }.encode_to_vec(),
        "History/Query" => v1::HistoryQueryRequest {
            database,
            statements,
            moment: None,
        }
        .encode_to_vec(),
        "Cluster/Status" => v1::StatusRequest::from(v1::StatusScope::Cluster).encode_to_vec(),
        "GET /v1/keys" | "GET /v1/count" | "POST /v1/delete_range" => {
            return http(format!("{method}?prefix=%7B{user}%7D"), "");
        }
        "POST /v1/keys/{key}/expire" => {
            return http(format!("POST /v1/keys/{user}/expire?ttl_ms=3600000"), "");
        }
        "POST /v1/get_many" => return http(method.to_owned(), &format!(r#"["{user}"]"#)),
        "POST /v1/transact" => {
            let body = format!(r#"{{"success": [{{"delete": {{"key": "{user}"}}}}]}}"#);
            return http(method.to_owned(), &body);
        }
        "GET /v1/watch" => return http(format!("{method}?prefix=%7B{user}%7D"), ""),
        "GET /v1/keys/{key}"
        | "PUT /v1/keys/{key}"
        | "DELETE /v1/keys/{key}"
        | "POST /v1/keys/{key}/persist"
        | "POST /v1/keys/{key}/increment" => {
            return http(method.replace("{key}", user), "");
        }
        "POST /v1/call/{procedure}" => {
            return http(format!("POST /v1/call/shop.run?key={user}"), "");
        }
        "GET /v1/call/{procedure}/live" => {
            return http(format!("GET /v1/call/shop.run/live?key={user}"), "");
        }
        "GET /v1/sql/{user}/{dbname}/live" => {
            return http(format!("GET /v1/sql/{user}/notes/live?sql=SELECT+1"), "");
        }
        "POST /v1/sql/{user}/{dbname}/execute" | "POST /v1/sql/{user}/{dbname}/query" => {
            return http(
                method.replace("{user}/{dbname}", &format!("{user}/notes")),
                r#"{"sql": "SELECT 1"}"#,
            );
        }
        "POST /v1/batch" => {
            return http(
                method.to_owned(),
                &format!(r#"[{{"increment": {{"key": "{user}"}}}}]"#),
            );
        }
        "POST /cirrus.v1.{service}/{method}" => {
            let framed = [
                &[0, 0, 0, 0, get.encoded_len() as u8][..],
                &get.encode_to_vec(),
            ]
            .concat();
            return http(
                "POST /cirrus.v1.KeyValue/Get".to_owned(),
                std::str::from_utf8(&framed).unwrap(),
            );
        }
        "POST /sphivedb" | "POST /" | "POST /any-other-path" => {
            return http(method.to_owned(), &sphivedb_call(user, "SELECT 1"));
        }
        _ if ![OPEN, FOR_EVERY_ACCOUNT, FOR_NO_SINGLE_USER]
            .iter()
            .any(|list| is_in(list, method)) =>
        {
            return None;
        }
        _ if method.contains(' ') => return http(method.to_owned(), ""),
        _ => Vec::new(),
    }))
}

/// Returns all methods. Each kind of a pipeline's requests counts as one.
fn methods() -> BTreeSet<String> {
    let mut methods: BTreeSet<String> = cirrus_server::http_routes()
        .iter()
        .map(|(method, path)| format!("{method} {path}"))
        .collect();
    methods.insert("POST /any-other-path".to_owned());
    let sets = [
        cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    for file in sets
        .into_iter()
        .flat_map(|set| prost_types::FileDescriptorSet::decode(set).unwrap().file)
    {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name()).replace("cirrus.v1.", "");
            methods.extend(
                service
                    .method
                    .iter()
                    .map(|method| format!("{name}/{}", method.name())),
            );
        }
        let kinds = file
            .message_type
            .iter()
            .filter(|message| message.name() == "PipelineRequest")
            .flat_map(|message| &message.field);
        methods.extend(
            kinds
                .filter(|field| field.oneof_index.is_some())
                .map(|field| format!("KeyValue/Pipeline#{}", field.name())),
        );
    }
    assert!(methods.remove("KeyValue/Pipeline"));
    methods
}

impl Node {
    /// Returns the reason of the failure, or "OK" if the answer begins with a message or has none.
    pub(super) async fn grpc(&self, token: Option<&str>, path: &str, body: Body) -> String {
        let mut request = http::Request::post(format!("http://{}/{path}", self.address))
            .header("content-type", "application/grpc");
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let mut channel = self.channel.clone();
        std::future::poll_fn(|context| channel.poll_ready(context))
            .await
            .unwrap();
        let (head, mut body) = channel
            .call(request.body(body).unwrap())
            .await
            .unwrap()
            .into_parts();
        let headers = match body
            .frame()
            .await
            .and_then(Result::ok)
            .map(http_body::Frame::into_data)
        {
            Some(Ok(data)) if path.ends_with("/Pipeline") && !data.is_empty() => {
                return match v1::PipelineResponse::decode(&data[5..]).unwrap().response {
                    Some(Answered::Failure(failure)) => failure.reason,
                    _ => "OK".to_owned(),
                };
            }
            Some(Err(frame)) => frame.into_trailers().unwrap(),
            _ => head.headers,
        };
        match tonic::Status::from_header_map(&headers)
            .filter(|status| status.code() != tonic::Code::Ok)
        {
            Some(status) => Failure::from_status(&status).map_or_else(
                || status.to_string(),
                |failure| failure.reason.as_str().to_owned(),
            ),
            None => "OK".to_owned(),
        }
    }

    /// Returns the reason of the failure, if it is one of those that this test is about.
    async fn refusal(&self, method: &str, token: Option<&str>, user: &str) -> Option<&'static str> {
        let text = match request(method, user)
            .unwrap_or_else(|| panic!("{method} is not listed in this test"))
        {
            Request::Grpc(message) => {
                let path = method.split('#').next().unwrap();
                let path = if path.starts_with("grpc.") {
                    path.to_owned()
                } else {
                    format!("cirrus.v1.{path}")
                };
                let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
                self.grpc(token, &path, Body::new(Full::new(Bytes::from(framed))))
                    .await
            }
            Request::Http(target, body) => {
                // Like `EventSource`, which sends no headers.
                let (target, token) = match token {
                    Some(token) if target.contains("/live?") => {
                        (format!("{target}&access_token={token}"), None)
                    }
                    _ => (target, token),
                };
                let mut stream = self.begin_http(token, &target, body.len(), &body).await;
                let mut answer = Vec::new();
                // A watcher's answer never ends, and the open pages mention all reasons.
                let is_enough = |answer: &[u8]| {
                    answer.starts_with(b"HTTP/1.0 200")
                        && target.starts_with("GET")
                        && !target.contains("/v1/keys")
                };
                while !is_enough(&answer)
                    && stream
                        .read_buf(&mut answer)
                        .await
                        .is_ok_and(|read| read > 0)
                {}
                if is_enough(&answer) {
                    String::new()
                } else {
                    String::from_utf8_lossy(&answer).into_owned()
                }
            }
        };
        // SPHiveDB's protocol has no reasons, only texts.
        let signs = [
            ("UNAUTHENTICATED", "HTTP/1.0 401"),
            ("PERMISSION_DENIED", " may not "),
            ("QUOTA_EXCEEDED", "used up its quota"),
        ];
        signs
            .into_iter()
            .find(|(reason, sign)| text.contains(reason) || text.contains(sign))
            .map(|(reason, _)| reason)
    }

    async fn audit_events(&self) -> Vec<AuditEvent> {
        let kept = as_node(v1::FollowAuditRequest {
            since_ms: 1,
            denied_only: false,
            until_now: true,
        });
        let batches = AccessClient::new(self.channel.clone())
            .follow_audit(kept)
            .await
            .unwrap()
            .into_inner();
        batches
            .map_ok(|batch| batch.events)
            .try_concat()
            .await
            .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_is_authenticated_authorized_charged_and_audited() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let library = v1::UploadLibraryRequest {
        name: "shop".into(),
        source: "function run() return 1 end".into(),
        ..Default::default()
    };
    v1::procedures_client::ProceduresClient::new(node.channel.clone())
        .upload_library(as_node(library))
        .await
        .unwrap();
    node.change(Change::SetQuota(v1::Quota {
        requests_per_second: 1,
        ..Default::default()
    }))
    .await;
    let methods = methods();
    for listed in [OPEN, FOR_EVERY_ACCOUNT, FOR_NO_SINGLE_USER]
        .iter()
        .flat_map(|list| list.split(','))
    {
        assert!(methods.contains(listed), "{listed} no longer exists");
    }
    for (number, method) in methods.iter().enumerate() {
        let user = &format!("user{number}");
        let mut expected = Vec::new();
        let anonymous = node.refusal(method, None, user).await;
        if is_in(OPEN, method) {
            // An enrolment is refused for its invitation, and not for its sender.
            assert!(
                anonymous.is_none() || method == "Security/Enroll",
                "{method}: {anonymous:?}"
            );
            continue;
        }
        assert_eq!(anonymous, Some("UNAUTHENTICATED"), "{method}");
        if !is_in(FOR_EVERY_ACCOUNT, method) {
            for denied in [
                node.token("nobody", "").await,
                node.token("admin", "another-user").await,
            ] {
                assert_eq!(
                    node.refusal(method, Some(&denied.token), user).await,
                    Some("PERMISSION_DENIED"),
                    "{method}"
                );
                expected.push((denied.id, false));
            }
        }
        let is_users = !is_in(FOR_NO_SINGLE_USER, method);
        let allowed = if is_users {
            node.token("shop", user).await
        } else {
            node.token("admin", "").await
        };
        assert_eq!(
            node.refusal(method, Some(&allowed.token), user).await,
            None,
            "{method}"
        );
        expected.push((allowed.id, true));
        // An import counts with its first stored part, and this file is none. So puts use up the
        // quota, which must stop the import.
        let charged = if method == "Sql/Import" {
            "KeyValue/Put"
        } else {
            method
        };
        let deadline = Instant::now() + BOUND;
        while is_users
            && node.refusal(method, Some(&allowed.token), user).await != Some("QUOTA_EXCEEDED")
        {
            node.refusal(charged, Some(&allowed.token), user).await;
            assert!(Instant::now() < deadline, "{method} escapes the quota");
        }
        // Reading the log empties its queue, which holds fewer denials of one caller than there are
        // methods.
        let events = node.audit_events().await;
        for (token_id, allowed) in expected {
            assert!(
                events
                    .iter()
                    .any(|event| event.token_id == token_id && event.allowed == allowed),
                "{method}, allowed: {allowed}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_tells_a_failed_change_from_one_that_took_effect() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let mut access = AccessClient::new(node.channel.clone());
    for (change, succeeds) in [
        (Change::DeleteAccount("nobody".into()), true),
        (Change::DeleteRole("shop".into()), false),
    ] {
        let request = as_node(v1::ChangeAccessRequest {
            change: Some(change),
        });
        assert_eq!(access.change_access(request).await.is_ok(), succeeds);
    }

    let token = node.token("admin", "").await.token;
    node.http(&token, "PUT /v1/keys/text", "no number").await;
    node.http(&token, "POST /v1/keys/text/increment", "").await;
    // This method's failure comes in its stream.
    node.refusal("Backups/Restore", Some(&token), "").await;

    let events = node.audit_events().await;
    let has_failed = |event: &&AuditEvent| event.outcome() == v1::AuditOutcome::Failed;
    let failed = events.iter().filter(has_failed);
    let resources: BTreeSet<&str> = failed.map(|event| event.resource.as_str()).collect();
    let expected = [
        "delete role shop",
        "Access/ChangeAccess",
        "key text",
        "Backups/Restore",
    ];
    assert_eq!(resources, BTreeSet::from(expected));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_build_without_the_console_tells_anybody_how_to_get_it() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let mut page = String::new();
    node.begin_http(None, "GET /", 0, "")
        .await
        .read_to_string(&mut page)
        .await
        .unwrap();
    assert!(
        page.starts_with("HTTP/1.0 200") && page.contains("scripts/setup/build-console"),
        "{page}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_method_takes_sql_from_a_role_that_denies_it() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let rules = vec!["allow read,write,call".into(), "deny sql".into()];
    node.change(Change::SetRole(v1::Role {
        name: "shop".into(),
        rules,
    }))
    .await;
    let token = node.token("shop", "").await.token;

    assert_eq!(
        node.refusal("Sql/QueryAll", Some(&token), "ada").await,
        Some("PERMISSION_DENIED")
    );
    for method in methods()
        .iter()
        .filter(|method| !is_in(OPEN, method) && !is_in(FOR_NO_SINGLE_USER, method))
    {
        let sent = match request(method, "ada").unwrap() {
            Request::Grpc(message) => String::from_utf8_lossy(&message).into_owned(),
            Request::Http(target, body) => target + &body,
        };
        let changes_tables = is_in("Sql/Import,Sql/Remove,KeyValue/DeleteUser", method)
            || method.starts_with("DELETE /v1/users/");
        let is_denied = sent.contains("SELECT") || changes_tables;
        assert_eq!(
            node.refusal(method, Some(&token), "ada").await,
            is_denied.then_some("PERMISSION_DENIED"),
            "{method}"
        );
    }
}
