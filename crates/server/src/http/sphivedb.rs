//! `POST /sphivedb`: implements the JSON-RPC of SPHiveDB, a server for SQLite databases, so that its clients work unchanged.
//!
//! SPHiveDB ignored the path, so POST requests to all unused paths are accepted, too. Requests with other methods get a 404, so that
//! somebody who mistypes the path of a probe notices it.
//!
//! Web pages from other sites cannot use this path: see `hosts`.
//!
//! Once the node has accepted a request, the status is 200, even if the request's calls fail. In that case, the body contains their errors.
//! The calls in a batch run one after another, each in a separate transaction. dbnames are converted to lower case, since SPHiveDB ignores
//! case.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Bytes;
use axum::extract::connect_info::ConnectInfo;
use axum::extract::{FromRequest, FromRequestParts, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use cirrus_evaluator::databases::result_sets;
use cirrus_proto::internal::v1::{Caller, Command, SqlExecute, command, reply};
use cirrus_proto::json::{VALUES_MAX, count_values};
use cirrus_proto::v1::{SqlDatabase, SqlExecuteRequest, SqlRemoveRequest, SqlStatement};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::json_rpc::{Answer, Call, Incoming, check_offered};
use tokio::time::Instant;
use tonic::Code;

use super::Asking;
use super::hosts::HttpHosts;
use super::whole_bodies::WholeBodies;
use crate::edge::{Edge, code_of, mismatched_reply, reply_kind};
use crate::observation::Rpc;

/// Access to the node. Empty until the node has started.
pub(crate) type LateEdge = Arc<OnceLock<Arc<Edge>>>;

struct Endpoint {
    edge: LateEdge,
    rpc: Rpc,
    hosts: HttpHosts,
    bodies: WholeBodies,
}

/// Returns the route.
pub(crate) fn router(edge: LateEdge, bodies: WholeBodies, hosts: HttpHosts) -> Router {
    let endpoint = Endpoint { edge, rpc: Rpc::new("sphivedb"), hosts, bodies };
    Router::new().route("/sphivedb", post(serve)).fallback(serve_any_path).with_state(Arc::new(endpoint))
}

/// The caller of a request that does not come from another site's page. It is checked first, so that the body is not read if that fails.
struct OwnSite(Caller);

impl FromRequestParts<Arc<Endpoint>> for OwnSite {
    type Rejection = (StatusCode, String);

    async fn from_request_parts(parts: &mut Parts, endpoint: &Arc<Endpoint>) -> Result<OwnSite, Self::Rejection> {
        match endpoint.hosts.check(&parts.headers) {
            Err(problem) if parts.method == Method::POST => {
                endpoint.rpc.begin().answer(Code::PermissionDenied);
                Err((StatusCode::FORBIDDEN, format!("{problem}\n")))
            }
            _ if parts.method != Method::POST => Ok(OwnSite(Caller::default())),
            _ => {
                let Some(edge) = endpoint.edge.get() else {
                    endpoint.rpc.begin().answer(Code::Unavailable);
                    return Err((StatusCode::SERVICE_UNAVAILABLE, "the node is starting\n".to_owned()));
                };
                let place = parts.extensions.get::<ConnectInfo<Asking>>().map(|ConnectInfo(Asking(place))| &**place);
                edge.gate.authenticate(place, &parts.headers, "/sphivedb").await.map(OwnSite).map_err(|failure| {
                    endpoint.rpc.begin().answer(failure.code());
                    let is_refused = failure.reason == Reason::Unauthenticated;
                    (
                        if is_refused { StatusCode::UNAUTHORIZED } else { StatusCode::SERVICE_UNAVAILABLE },
                        format!("{}\n", failure.message),
                    )
                })
            }
        }
    }
}

/// A request's complete body.
struct WholeBody(Bytes);

impl FromRequest<Arc<Endpoint>> for WholeBody {
    type Rejection = (StatusCode, String);

    async fn from_request(request: Request, endpoint: &Arc<Endpoint>) -> Result<WholeBody, Self::Rejection> {
        endpoint.bodies.read(request.into_body()).await.map(WholeBody).map_err(|failure| {
            let status = match failure.reason {
                Reason::ValueTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
                Reason::TooManyRequests => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::BAD_REQUEST,
            };
            (status, format!("{}\n", failure.message))
        })
    }
}

async fn serve_any_path(
    method: Method,
    site: OwnSite,
    asking: ConnectInfo<Asking>,
    endpoint: State<Arc<Endpoint>>,
    body: WholeBody,
) -> Response {
    match method {
        Method::POST => serve(site, asking, endpoint, body).await,
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

async fn serve(
    OwnSite(caller): OwnSite,
    ConnectInfo(Asking(place)): ConnectInfo<Asking>,
    State(endpoint): State<Arc<Endpoint>>,
    WholeBody(body): WholeBody,
) -> Response {
    place.asked();
    let observation = endpoint.rpc.begin();
    let Some(edge) = endpoint.edge.get() else {
        observation.answer(Code::Unavailable);
        return (StatusCode::SERVICE_UNAVAILABLE, "the node is starting\n").into_response();
    };
    let _admitted = match edge.requests.admit_for(&caller) {
        Ok(admitted) => admitted,
        Err(failure) => {
            observation.answer(failure.code());
            return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", failure.message)).into_response();
        }
    };
    if count_values(&body) > VALUES_MAX {
        observation.answer(Code::InvalidArgument);
        let problem = format!("the body has more than {VALUES_MAX} values, the limit\n");
        return (StatusCode::PAYLOAD_TOO_LARGE, problem).into_response();
    }
    let incoming = Incoming::parse(&body);
    let mut outcomes = Vec::new();
    let mut code = Code::Ok;
    for call in incoming.calls() {
        let outcome = run(edge, &caller, call, Instant::now() + edge.deadlines.default).await;
        if outcome.is_err() {
            code = code_of(&outcome);
        }
        outcomes.push(outcome);
    }
    observation.answer(code);
    ([(CONTENT_TYPE, "application/json")], incoming.answer(outcomes)).into_response()
}

async fn run(edge: &Edge, caller: &Caller, call: &Call, deadline: Instant) -> Result<Answer, Failure> {
    let id = call.database();
    let dbname = id.dbname.to_ascii_lowercase();
    let (dbfile_offered, dbname_offered) =
        edge.node.definitions().sphivedb_offers(id.dbfile, &dbname, deadline).await?;
    // `check_offered` expects the range of dbfiles that may be used. If the request's dbfile is one of them, this range contains only that
    // one. Otherwise it contains only a different one.
    let offered = if dbfile_offered { id.dbfile } else { !id.dbfile };
    let dbfiles = offered..=offered;
    check_offered(call, &dbfiles, |_| dbname_offered)?;
    let database = SqlDatabase { dbfile: id.dbfile, user: id.user.clone(), dbname };
    match call {
        Call::Execute { statements, .. } => {
            let statement = |one: &cirrus_sql::Statement| SqlStatement { sql: one.sql.clone(), ..Default::default() };
            let request = SqlExecuteRequest {
                database: Some(database),
                statements: statements.iter().map(statement).collect(),
                request_id: None,
            };
            let execute = SqlExecute { request: Some(request), scripts: true, types_as_written: true };
            let command = Command::of(caller, command::Kind::SqlExecute(execute));
            let shard_id = edge.route(&command)?;
            let routed =
                edge.node.router().command(shard_id, command, deadline, true).await?.map(|executed| executed.reply);
            match reply_kind(routed.value)? {
                reply::Kind::SqlExecute(response) => Ok(Answer::Executed(result_sets(response.results)?)),
                _ => Err(mismatched_reply()),
            }
        }
        Call::Remove { .. } => {
            let request = SqlRemoveRequest { database: Some(database), request_id: None };
            match edge.remove_database(caller, request, deadline, true).await {
                // SPHiveDB also reported success if the database did not exist, and its Java client relies on that.
                Ok(_) => Ok(Answer::Removed),
                Err(failure) if failure.reason == Reason::DatabaseNotFound => Ok(Answer::Removed),
                Err(failure) => Err(failure),
            }
        }
    }
}
