//! Lets an answer delay the node's stop until it has been written to its socket.
//!
//! HTTP/2's flow control keeps data back before it reaches the socket, so the connection looks
//! idle. The stop cannot wait for the end of the connection or of the body instead: a health watch
//! never ends, and an idle client may not react to GOAWAY. So each piece of data carries a
//! [`Hold`]. Headers and trailers need none, since flow control does not apply to them.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use cirrus_gateway::drain::{Drain, Hold};
use http_body::Body;
use http_body_util::BodyExt as _;

use super::stream_memory::OpenStream;

/// A piece of an answer. The connection drops it once it is sent, or the client has left.
pub(super) struct TrackedBytes {
    bytes: Bytes,
    _until_sent: Hold,
    /// h2 keeps the stream while a piece waits, even if the body has ended.
    _stream: Arc<OpenStream>,
}

/// Returns the same body, whose data delays a stop while it waits for the client.
pub(super) fn track<B: Body<Data = Bytes>>(
    body: B,
    drain: Drain,
    stream: OpenStream,
) -> impl Body<Data = TrackedBytes, Error = B::Error> {
    let stream = Arc::new(stream);
    body.map_frame(move |frame| {
        frame.map_data(|bytes| TrackedBytes {
            bytes,
            _until_sent: drain.hold(),
            _stream: stream.clone(),
        })
    })
}

impl Buf for TrackedBytes {
    #[inline]
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use futures::{StreamExt as _, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use hyper::body::Incoming;
    use hyper::server::conn::http2::Builder;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::stream_memory::StreamMemory;

    // The types of HTTP/2's frames.
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const WINDOW_UPDATE: u8 = 8;

    const STREAM_ID: u32 = 1;

    /// Connects to a server whose answer, like a health watch, has one message and never ends.
    fn connect(drain: Drain) -> DuplexStream {
        let service = service_fn(move |_: http::Request<Incoming>| {
            let message = Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"reply")));
            let body = StreamBody::new(stream::iter([message]).chain(stream::pending()));
            let stream = StreamMemory::default().open(&http::HeaderMap::new());
            let answer = http::Response::new(track(body, drain.clone(), stream));
            std::future::ready(Ok::<_, Infallible>(answer))
        });

        let (client, server) = duplex(4096);
        let http = Builder::new(TokioExecutor::new());
        tokio::spawn(http.serve_connection(TokioIo::new(server), service));
        client
    }

    fn frame(kind: u8, flags: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        let stream_id = stream_id.to_be_bytes();
        [&length[1..], &[kind, flags], &stream_id, payload].concat()
    }

    /// Returns the first bytes of a client that sends a request, but has no room for data.
    fn request_without_window() -> Vec<u8> {
        const INITIAL_WINDOW_OF_ZERO: [u8; 6] = [0, 4, 0, 0, 0, 0];
        const END_STREAM: u8 = 1;
        const END_HEADERS: u8 = 4;
        // These are HPACK's codes for the method POST, the scheme http and the path /.
        const POST: [u8; 3] = [0x83, 0x86, 0x84];

        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(SETTINGS, 0, 0, &INITIAL_WINDOW_OF_ZERO));
        bytes.extend(frame(HEADERS, END_STREAM | END_HEADERS, STREAM_ID, &POST));
        bytes
    }

    /// Returns the payload of the next frame of this kind.
    async fn receive(client: &mut DuplexStream, expected_kind: u8) -> Vec<u8> {
        loop {
            let [high, middle, low, kind] = client.read_u32().await.unwrap().to_be_bytes();
            let _flags = client.read_u8().await.unwrap();
            let _stream_id = client.read_u32().await.unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            client.read_exact(&mut payload).await.unwrap();
            if kind == expected_kind {
                return payload;
            }
        }
    }

    async fn open_window(client: &mut DuplexStream, bytes: u32) {
        let update = frame(WINDOW_UPDATE, 0, STREAM_ID, &bytes.to_be_bytes());
        client.write_all(&update).await.unwrap();
    }

    #[tokio::test]
    async fn a_small_answer_holds_the_stop_only_while_flow_control_keeps_it_back() {
        let drain = Drain::default();
        let mut client = connect(drain.clone());

        let exchange = async {
            client.write_all(&request_without_window()).await.unwrap();
            receive(&mut client, HEADERS).await;
            assert_eq!(drain.activity().holds, 1);

            open_window(&mut client, 2).await;
            assert_eq!(receive(&mut client, DATA).await, b"re");
            assert_eq!(drain.activity().holds, 1);

            open_window(&mut client, 100).await;
            assert_eq!(receive(&mut client, DATA).await, b"ply");
            while drain.activity().holds > 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), exchange)
            .await
            .unwrap();
    }
}
