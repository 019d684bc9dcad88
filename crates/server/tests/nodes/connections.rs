//! Tests what clients can do to their own connections, and to those of others.

use super::*;

// The types of HTTP/2's frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    let stream_id = stream_id.to_be_bytes();
    [&length[1..], &[kind, flags], &stream_id, payload].concat()
}

/// Returns the frames of a health check.
fn health_check(stream_id: u32) -> Vec<u8> {
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;

    let mut headers = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/grpc.health.v1.Health/Check"),
        ("content-type", "application/grpc"),
    ] {
        // This is HPACK's form for a header that is not compressed.
        headers.extend([0, name.len() as u8]);
        headers.extend(name.bytes());
        headers.push(value.len() as u8);
        headers.extend(value.bytes());
    }

    let empty_message = [0; 5];
    let mut frames = frame(HEADERS, END_HEADERS, stream_id, &headers);
    frames.extend(frame(DATA, END_STREAM, stream_id, &empty_message));
    frames
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_cancelled_calls_leave_their_connection_open() {
    const CANCEL: u32 = 8;
    const LAST_STREAM_ID: u32 = 2001;
    let node = start().await;

    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    for stream_id in (1..LAST_STREAM_ID).step_by(2) {
        sent.extend(health_check(stream_id));
        sent.extend(frame(RST_STREAM, 0, stream_id, &CANCEL.to_be_bytes()));
    }
    sent.extend(health_check(LAST_STREAM_ID));
    let mut stream = TcpStream::connect(node.address).await.unwrap();
    stream.write_all(&sent).await.unwrap();

    let answered = async {
        loop {
            let [high, middle, low, kind] = stream.read_u32().await.unwrap().to_be_bytes();
            let _flags = stream.read_u8().await.unwrap();
            let stream_id = stream.read_u32().await.unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            stream.read_exact(&mut payload).await.unwrap();

            assert_ne!(kind, GOAWAY, "{}", String::from_utf8_lossy(&payload));
            if kind == DATA && stream_id == LAST_STREAM_ID {
                return;
            }
        }
    };
    tokio::time::timeout(BOUND, answered).await.unwrap();
    drop(stream);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_who_have_all_their_connections_keep_out_neither_nodes_nor_probes() {
    let mut config = ServerConfig::default();
    config.limits.connections = 1;
    let node = start_with(1, Vec::new(), config).await;
    let connect = || {
        let endpoint = Channel::from_shared(format!("http://{}", node.address));
        endpoint.unwrap().connect_lazy()
    };
    node.key_value().put(put("key", "value")).await.unwrap();

    let mut second_client = KeyValueClient::new(connect());
    let refusal = second_client.get(get("key")).await.unwrap_err();
    assert_eq!(reason(&refusal), Reason::NotReady);

    let mut probe = HealthClient::new(connect());
    probe.check(HealthCheckRequest::default()).await.unwrap();

    let mut forwarded = tonic::Request::new(get("key"));
    let metadata = forwarded.metadata_mut();
    metadata.insert(cirrus_proto::NODE_METADATA, 1.into());
    let mut peer = KeyValueClient::new(connect());
    peer.get(forwarded).await.unwrap();

    node.key_value().get(get("key")).await.unwrap();
    node.stop().await;
}
