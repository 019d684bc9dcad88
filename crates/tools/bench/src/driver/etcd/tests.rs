#![allow(clippy::unwrap_used)]

use cirrus_proto::codec::framing;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Response};
use tokio::net::{TcpListener, TcpStream};

use super::etcdserverpb::ResponseHeader;
use super::*;

const LEADER_ID: u64 = 2;

/// Starts a member that tells its status. Only the leader accepts anything else.
async fn start_member(member_id: u64) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            tokio::spawn(serve(socket, member_id));
        }
    });
    address
}

async fn serve(socket: TcpStream, member_id: u64) {
    let mut connection = h2::server::handshake(socket).await.unwrap();
    while let Some(Ok((request, response))) = connection.accept().await {
        tokio::spawn(async move {
            let (head, mut body) = request.into_parts();
            while body.data().await.is_some() {}
            answer(head.uri.path(), member_id, response);
        });
    }
}

fn answer(path: &str, member_id: u64, mut response: SendResponse<Bytes>) {
    let message = if path == STATUS {
        framing::encode(&StatusResponse {
            header: Some(ResponseHeader { member_id }),
            leader: LEADER_ID,
        })
    } else {
        framing::encode(&PutResponse {})
    };
    let is_accepted = path == STATUS || member_id == LEADER_ID;
    let code = if is_accepted { "0" } else { "14" };
    let mut trailers = HeaderMap::new();
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static(code));

    let mut stream = response.send_response(Response::new(()), false).unwrap();
    stream.send_data(message.unwrap(), false).unwrap();
    stream.send_trailers(trailers).unwrap();
}

async fn put_as(driver: &EtcdDriver, client: usize) -> Result<(), OperationError> {
    let mut session = driver.session(client).await.unwrap();
    session.put("key".into(), "value".into()).await
}

#[tokio::test]
async fn all_clients_use_the_leader_if_it_is_among_the_endpoints() {
    let patience = Duration::from_secs(60);
    let mut endpoints = Vec::new();
    for member_id in 1..=3 {
        endpoints.push(start_member(member_id).await);
    }

    let driver = EtcdDriver::connect(&endpoints, 2, patience).await.unwrap();
    for client in 0..6 {
        put_as(&driver, client).await.unwrap();
    }

    let follower = &endpoints[..1];
    let driver = EtcdDriver::connect(follower, 1, patience).await.unwrap();
    assert_eq!(put_as(&driver, 0).await.unwrap_err().kind, "UNAVAILABLE");
}
