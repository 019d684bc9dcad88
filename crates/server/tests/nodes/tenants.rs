//! One tenant's requests keep no other tenant out. The tenants are tokens for one user each, of the
//! same account.

use std::time::Duration;

use cirrus_proto::codec::framing;
use cirrus_proto::v1::access_client::AccessClient;
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::sql_client::SqlClient;
use cirrus_proto::v1::{
    self, ChangeAccessRequest, CreateTokenRequest, CreateTokenResponse, Role, SetAccount,
};
use cirrus_proto::{NODE_METADATA, Reason};
use cirrus_server::ServerConfig;
use cirrus_server::config::AuditLevel;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::Request;

use super::{BOUND, Node, reason, start_with};

/// Without TLS, a node believes whoever claims to be a node. The tests set the cluster up in that
/// role.
pub(super) fn as_node<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(NODE_METADATA, "1".parse().unwrap());
    request
}

pub(super) fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

impl Node {
    /// Starts a node that audits everything, with the accounts `admin`, `shop` (which may use all
    /// data) and `nobody`.
    pub(super) async fn with_accounts(mut config: ServerConfig) -> Node {
        config.audit.level = AuditLevel::Reads;
        let node = start_with(config).await;
        node.change(Change::SetRole(Role {
            name: "shop".into(),
            rules: vec!["allow read,write,call".into()],
        }))
        .await;
        for (name, roles) in [
            ("admin", vec!["admin".into()]),
            ("shop", vec!["shop".into()]),
            ("nobody", vec![]),
        ] {
            node.change(Change::SetAccount(SetAccount {
                name: name.into(),
                roles,
                ..Default::default()
            }))
            .await;
        }
        let mut sql = SqlClient::new(node.channel.clone());
        let schema = v1::SqlPutSchemaRequest {
            dbname: "notes".into(),
            ddl: "CREATE TABLE notes (body)".into(),
            ..Default::default()
        };
        sql.put_schema(as_node(schema)).await.unwrap();
        sql.put_sphivedb_settings(as_node(v1::SqlPutSphivedbSettingsRequest::default()))
            .await
            .unwrap();
        node
    }

    pub(super) async fn change(&self, change: Change) {
        AccessClient::new(self.channel.clone())
            .change_access(as_node(ChangeAccessRequest {
                change: Some(change),
            }))
            .await
            .unwrap();
    }

    pub(super) async fn token(&self, account: &str, user: &str) -> CreateTokenResponse {
        let request = CreateTokenRequest {
            account: account.into(),
            only_user: (!user.is_empty()).then(|| user.to_owned().into()),
            ..Default::default()
        };
        AccessClient::new(self.channel.clone())
            .create_token(as_node(request))
            .await
            .unwrap()
            .into_inner()
    }

    /// Sends the head of an HTTP request, and the start of a body of this length.
    pub(super) async fn begin_http(
        &self,
        token: Option<&str>,
        target: &str,
        length: usize,
        body: &str,
    ) -> TcpStream {
        let authorization = token
            .map(|token| format!("authorization: Bearer {token}\r\n"))
            .unwrap_or_default();
        let mut stream = TcpStream::connect(self.http_address).await.unwrap();
        let request =
            format!("{target} HTTP/1.0\r\n{authorization}content-length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    pub(super) async fn http(&self, token: &str, target: &str, body: &str) -> String {
        answer(self.begin_http(Some(token), target, body.len(), body).await).await
    }
}

async fn answer(mut stream: TcpStream) -> String {
    let mut answer = Vec::new();
    // The node may reset the connection after its answer, if it has not read the whole body.
    drop(
        tokio::time::timeout(2 * BOUND, stream.read_to_end(&mut answer))
            .await
            .unwrap(),
    );
    String::from_utf8(answer).unwrap()
}

pub(super) fn sphivedb_call(user: &str, sql: &str) -> String {
    format!(
        r#"{{"method":"execute","id":1,"params":[{{"dbfile":0,"user":"{user}","dbname":"notes","sql":["{sql}"]}}]}}"#
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_role_gives_no_token_with_all_roles() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let request = CreateTokenRequest {
        account: "shop".into(),
        only_roles: vec![String::new()],
        ..Default::default()
    };

    let mut access = AccessClient::new(node.channel.clone());
    let refusal = access.create_token(as_node(request)).await.unwrap_err();
    assert_eq!(reason(&refusal), Reason::InvalidField);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_account_gives_no_token_of_an_administrator() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let mut access = AccessClient::new(node.channel.clone());

    for (caller, account, for_caller, expected) in [
        ("admin", "", false, Err(Reason::InvalidField)),
        ("admin", "shop", true, Err(Reason::InvalidField)),
        ("admin", "", true, Ok(())),
        ("admin", "shop", false, Ok(())),
        ("shop", "", false, Ok(())),
    ] {
        let message = CreateTokenRequest {
            account: account.into(),
            for_caller,
            ..Default::default()
        };
        let request = with_token(&node.token(caller, "").await.token, message);
        let answer = access.create_token(request).await;
        let outcome = answer.map(drop).map_err(|refusal| reason(&refusal));
        assert_eq!(outcome, expected, "{caller}, {account:?}, {for_caller}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_bodies_take_only_their_own_users_permits() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    for (target, status) in [
        ("GET /x", "404"),
        ("POST /x", "401"),
        ("PUT /v1/keys/k", "401"),
    ] {
        let refused = answer(node.begin_http(None, target, 1000, "x").await).await;
        assert!(
            refused.starts_with(&format!("HTTP/1.0 {status}")),
            "a stranger's body is not awaited: {refused}"
        );
    }
    let ada = node.token("shop", "ada").await.token;
    let bob = node.token("shop", "bob").await.token;
    let mut held = Vec::new();
    for _ in 0..300 {
        held.push(Box::pin(answer(
            node.begin_http(Some(&ada), "PUT /v1/keys/ada", 1000, "x")
                .await,
        )));
    }
    let (refused, _, _held) = futures::future::select_all(held).await;
    assert!(refused.contains("SHARE_EXCEEDED"), "{refused}");
    assert!(
        node.http(&bob, "PUT /v1/keys/bob", "v")
            .await
            .starts_with("HTTP/1.0 200")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for a body's deadline"]
async fn a_grpc_request_or_an_import_that_never_arrives_ends() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let ada = node.token("shop", "ada").await.token;
    let put = async {
        let silent = http_body_util::StreamBody::new(futures::stream::pending::<
            Result<http_body::Frame<bytes::Bytes>, tonic::Status>,
        >());
        node.grpc(
            Some(&ada),
            "cirrus.v1.KeyValue/Put",
            tonic::body::Body::new(silent),
        )
        .await
    };
    let database = Some(v1::SqlDatabase {
        dbfile: 0,
        user: "ada".into(),
        dbname: "notes".into(),
    });
    let parts = futures::StreamExt::chain(
        futures::stream::iter([v1::SqlImportRequest {
            database,
            ..Default::default()
        }]),
        futures::stream::pending(),
    );
    let mut sql = SqlClient::new(node.channel.clone());
    let (put, import) = tokio::time::timeout(BOUND + Duration::from_secs(15), async {
        tokio::join!(put, sql.import(with_token(&ada, parts)))
    })
    .await
    .unwrap();
    assert_eq!(
        (put.as_str(), reason(&import.unwrap_err())),
        ("DEADLINE_EXCEEDED", Reason::DeadlineExceeded)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn greedy_tenants_leave_watchers_for_the_accounts_other_tenants() {
    let mut config = ServerConfig::default();
    config.limits.watchers = 32;
    let node = Node::with_accounts(config).await;
    let mut open = Vec::new();
    for user in ["ada", "eve", "mia", "bob"] {
        let token = node.token("shop", user).await.token;
        let before = open.len();
        let watch = || {
            with_token(
                &token,
                v1::WatchRequest {
                    prefix: format!("{{{user}}}").into(),
                    ..Default::default()
                },
            )
        };
        while let Ok(stream) = node.key_value().watch(watch()).await {
            open.push(stream);
        }
        assert!(open.len() > before, "{user} gets no watcher");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_answers_of_sphivedb_are_bounded_for_each_batch_and_each_user() {
    let mut config = ServerConfig::default();
    config.limits.answer_bytes = 64 << 20;
    let node = Node::with_accounts(config).await;
    let ada = node.token("shop", "ada").await.token;
    let bob = node.token("shop", "bob").await.token;
    let batch = format!(
        "[{}]",
        vec![sphivedb_call("ada", "SELECT zeroblob(400000)"); 10].join(",")
    );
    let bounded = node.http(&ada, "POST /sphivedb", &batch).await;
    assert_eq!(
        (
            bounded.matches(r#""result""#).count(),
            bounded.matches("the call was not made").count()
        ),
        (2, 8)
    );

    // This answer is larger than the user's share and than what the kernel buffers. Only its
    // beginning is read.
    let large = sphivedb_call(
        "ada",
        "SELECT zeroblob(1000000) FROM (VALUES (1), (2), (3), (4))",
    );
    let mut unread = node
        .begin_http(Some(&ada), "POST /sphivedb", large.len(), &large)
        .await;
    unread.read_u8().await.unwrap();
    let ask = async |token, user| {
        node.http(
            token,
            "POST /sphivedb",
            &sphivedb_call(user, "SELECT zeroblob(100000)"),
        )
        .await
    };
    assert!(ask(&ada, "ada").await.contains("was dropped"));
    assert!(ask(&bob, "bob").await.contains(r#""result""#));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_whose_pages_have_all_its_subscriptions_can_still_write() {
    let mut config = ServerConfig::default();
    config.limits.connections = 64;
    let node = Node::with_accounts(config).await;
    let ada = node.token("shop", "ada").await.token;

    let mut pages = Vec::new();
    for _ in 0..64 {
        pages.push(Box::pin(answer(
            node.begin_http(Some(&ada), "GET /v1/watch?user=ada", 0, "")
                .await,
        )));
    }
    let (refused, _, _open) = futures::future::select_all(pages).await;
    assert!(refused.contains("subscriptions over HTTP"), "{refused}");
    assert!(
        node.http(&ada, "PUT /v1/keys/ada", "v")
            .await
            .starts_with("HTTP/1.0 200")
    );
}

impl Node {
    async fn cpu_percent(&self, user: &str) -> f64 {
        let request = as_node(v1::GetUsageRequest {
            user: user.to_owned().into(),
        });
        let usage = AccessClient::new(self.channel.clone())
            .get_usage(request)
            .await
            .unwrap()
            .into_inner();
        usage.users.iter().map(|user| user.cpu_percent).sum()
    }
}

/// All of these requests name Bob, whom their tokens do not reach, so nothing but their parsing can
/// cost anything.
#[tokio::test(flavor = "multi_thread")]
async fn parsing_a_large_request_is_charged_to_its_sender_in_every_protocol() {
    let node = Node::with_accounts(ServerConfig::default()).await;

    let numbers = "1,".repeat(20_000);
    let semicolons = ";".repeat(20_000);
    let stored = format!(r#"{{"type":"store_sql","sql_id":1,"sql":"{semicolons}"}}"#);
    let sequences = r#",{"type":"sequence","sql_id":1}"#.repeat(3);
    let over_http = [
        (
            "call",
            "POST /v1/call/app.f?key=bob",
            format!("[[{numbers}1]]"),
        ),
        (
            "sql",
            "POST /v1/sql/bob/notes/query",
            format!(r#"{{"sql":"SELECT 1","parameters":[{numbers}1]}}"#),
        ),
        (
            "sphivedb",
            "POST /sphivedb",
            sphivedb_call("bob", &semicolons.repeat(2)),
        ),
        (
            "libsql",
            "POST /v1/libsql/bob/notes/v3/pipeline",
            format!(r#"{{"requests":[{stored}{sequences}]}}"#),
        ),
    ];
    for (sender, target, body) in over_http {
        let token = node.token("shop", sender).await.token;
        let answer = node.http(&token, target, &body).await;
        assert!(
            node.cpu_percent(sender).await > 0.0,
            "{target} was free: {answer}"
        );
    }

    let call = v1::CallRequest {
        procedure: "app.f".into(),
        key: "bob".into(),
        args: vec![Default::default(); 20_000],
        ..Default::default()
    };
    let put = v1::PutRequest {
        key: "bob".into(),
        value: numbers.into(),
        ..Default::default()
    };
    let in_pipeline = v1::PipelineRequest {
        id: 1,
        request: Some(v1::pipeline_request::Request::Put(put)),
        unordered: None,
    };
    let over_grpc = [
        (
            "unary",
            "cirrus.v1.Procedures/Call",
            framing::encode(&call).unwrap(),
        ),
        (
            "stream",
            "cirrus.v1.KeyValue/Pipeline",
            framing::encode(&in_pipeline).unwrap(),
        ),
    ];
    for (sender, path, message) in over_grpc {
        let token = node.token("shop", sender).await.token;
        let answer = node
            .grpc(
                Some(&token),
                path,
                tonic::body::Body::new(http_body_util::Full::new(message)),
            )
            .await;
        assert!(
            node.cpu_percent(sender).await > 0.0,
            "{path} was free: {answer}"
        );
    }

    assert!(node.cpu_percent("bob").await <= 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_end_users_status_has_no_addresses() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let service = node.token("shop", "").await.token;
    let status = node.http(&service, "GET /v1/status", "").await;
    assert!(status.contains(&node.address.to_string()), "{status}");

    for account in ["shop", "admin"] {
        let ada = node.token(account, "ada").await.token;
        let status = node.http(&ada, "GET /v1/status", "").await;
        assert!(status.starts_with("HTTP/1.0 200"), "{status}");
        assert!(!status.contains(&node.address.ip().to_string()), "{status}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_invalid_calls_count_towards_their_end_users_quota() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    node.change(Change::SetQuota(v1::Quota {
        requests_per_second: 1,
        ..Default::default()
    }))
    .await;
    let eve = node.token("shop", "eve").await.token;
    let bob = node.token("shop", "bob").await.token;
    let no_json = "x".repeat(40_000);
    let target = "POST /v1/call/shop.run?key=bob";

    let until_refused = async {
        loop {
            let answer = node.http(&eve, target, &no_json).await;
            if answer.contains("QUOTA_EXCEEDED") {
                break;
            }
        }
    };
    tokio::time::timeout(BOUND, until_refused).await.unwrap();

    let answer = node.http(&bob, target, &no_json).await;
    assert!(answer.contains("INVALID_FIELD"), "{answer}");
}
