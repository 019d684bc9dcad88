//! Conditions and ranges over HTTP do what RFC 9110 says, and proxies are told to pass events on at
//! once.

use cirrus_tests::cluster::TestCluster;
use cirrus_tests::http::exchange;
use cirrus_tests::outcome::TestResult;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

type Headers = &'static [(&'static str, &'static str)];

/// Headers in which V stands for the key's version, and the statuses of GET, PUT and DELETE if it
/// has a value and if it has none.
const CONDITIONS: &[(Headers, [u16; 3], [u16; 3])] = &[
    (&[("If-Match", "\"V\"")], [200, 200, 204], [404, 412, 404]),
    (&[("If-Match", "*")], [200, 200, 204], [404, 412, 404]),
    (
        &[("If-Match", "\"a,b\", \"V\" ,, \"999999\"")],
        [200, 200, 204],
        [404, 412, 404],
    ),
    (
        &[("If-Match", "\"999999\""), ("If-Match", "V")],
        [200, 200, 204],
        [404, 412, 404],
    ),
    (&[("If-Match", "W/\"V\"")], [412; 3], [404, 412, 404]),
    (
        &[("If-Match", "\"0V\", \"+V\", \"0\", \"\"")],
        [412; 3],
        [404, 412, 404],
    ),
    (&[("If-Match", "\"V")], [400; 3], [400; 3]),
    (&[("If-None-Match", "*")], [304, 412, 412], [404, 200, 404]),
    (
        &[("If-None-Match", "\"x\", W/\"V\"")],
        [304, 412, 412],
        [404, 200, 404],
    ),
    (
        &[("If-None-Match", "\"x\"")],
        [200, 200, 204],
        [404, 200, 404],
    ),
    (
        &[("If-None-Match", "\"999999\"")],
        [200, 200, 204],
        [404, 200, 404],
    ),
    (
        &[("If-Match", "\"x\""), ("If-None-Match", "\"V\"")],
        [412; 3],
        [404, 412, 404],
    ),
    (
        &[("If-Match", "\"V\""), ("If-None-Match", "\"V\"")],
        [304, 412, 412],
        [404, 412, 404],
    ),
    (
        &[("If-Match", "*"), ("If-None-Match", "\"x\"")],
        [200, 200, 204],
        [404, 412, 404],
    ),
    (
        &[("If-Modified-Since", "Fri, 01 Jan 2100 00:00:00 GMT")],
        [200, 200, 204],
        [404, 200, 404],
    ),
    (
        &[("Content-Range", "bytes 0-2/9")],
        [200, 400, 204],
        [404, 400, 404],
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_hold_for_every_method_and_every_retry() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let node = cluster.http_address(1)?;
    let path = "/v1/keys/k";
    for (number, (headers, present, absent)) in CONDITIONS.iter().enumerate() {
        for (has_value, codes) in [(true, present), (false, absent)] {
            for (method, code) in ["GET", "PUT", "DELETE"].into_iter().zip(*codes) {
                let version = exchange(node, "PUT", path, &[], b"old").await?.headers["etag"]
                    .replace('"', "");
                if !has_value {
                    exchange(node, "DELETE", path, &[], b"").await?;
                }
                let case = format!("{number} {method} {has_value}");
                let values: Vec<String> = headers
                    .iter()
                    .map(|(_, value)| value.replace('V', &version))
                    .collect();
                let mut sent: Vec<_> = headers
                    .iter()
                    .zip(&values)
                    .map(|((name, _), value)| (*name, value.as_str()))
                    .collect();
                sent.push(("Idempotency-Key", &case));
                let answer = exchange(node, method, path, &sent, b"new").await?;
                let again = exchange(node, method, path, &sent, b"new").await?;
                assert_eq!(
                    (answer.code, again.code, &again.body),
                    (code, code, &answer.body),
                    "{method} {sent:?}"
                );
                let left = exchange(node, "GET", path, &[], b"").await?;
                let expected: Option<&[u8]> = match (method, code) {
                    ("PUT", 200) => Some(b"new"),
                    (_, 204) => None,
                    _ => has_value.then_some(b"old"),
                };
                assert_eq!(
                    (left.code == 200).then_some(&left.body[..]),
                    expected,
                    "{method} {sent:?}"
                );
            }
        }
    }
    for path in ["/v1/keys", "/v1/status", "/v1/openapi.json"] {
        for (header, code) in [
            (("If-Match", "\"1\""), 412),
            (("If-Match", "*"), 200),
            (("If-None-Match", "*"), 304),
        ] {
            assert_eq!(
                exchange(node, "GET", path, &[header], b"").await?.code,
                code,
                "{path} {header:?}"
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_is_a_part_of_one_version() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let node = cluster.http_address(1)?;
    let path = "/v1/keys/k";
    let etag = exchange(node, "PUT", path, &[], b"hello").await?.headers["etag"].clone();
    let weak = format!("W/{etag}");
    for (range, version, code, part, body) in [
        ("bytes=1-2", &*etag, 206, Some("bytes 1-2/5"), "el"),
        ("bytes=3-", &etag, 206, Some("bytes 3-4/5"), "lo"),
        ("bytes=-1", &etag, 206, Some("bytes 4-4/5"), "o"),
        ("bytes=-9", &etag, 206, Some("bytes 0-4/5"), "hello"),
        (
            "bytes=4-99999999999999999999999",
            &etag,
            206,
            Some("bytes 4-4/5"),
            "o",
        ),
        ("bytes=5-", &etag, 416, Some("bytes */5"), "INVALID_FIELD"),
        ("bytes=-0", &etag, 416, Some("bytes */5"), "INVALID_FIELD"),
        ("bytes=2-1", &etag, 200, None, "hello"),
        ("bytes=0-0,2-2", &etag, 200, None, "hello"),
        ("lines=1-2", &etag, 200, None, "hello"),
        ("bytes=1-2", "\"999\"", 200, None, "hello"),
        ("bytes=1-2", &weak, 200, None, "hello"),
    ] {
        let answer = exchange(
            node,
            "GET",
            path,
            &[("Range", range), ("If-Range", version)],
            b"",
        )
        .await?;
        assert_eq!(
            (
                answer.code,
                answer.headers.get("content-range").map(String::as_str)
            ),
            (code, part),
            "{range} {version}"
        );
        let text = String::from_utf8(answer.body)?;
        assert!(
            text == body || code == 416 && text.contains(body),
            "{range} {version}: {text}"
        );
    }
    for (header, code) in [(("Range", "bytes=1-2"), 200), (("If-None-Match", "*"), 304)] {
        let head = exchange(node, "HEAD", path, &[header], b"").await?;
        assert_eq!(
            (head.code, &*head.headers["content-length"]),
            (code, "5"),
            "{header:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxies_neither_buffer_events_nor_find_them_idle() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let mut stream = TcpStream::connect(cluster.http_address(1)?).await?;
    stream
        .write_all(b"GET /v1/watch?prefix=quiet HTTP/1.0\r\nhost: localhost\r\n\r\n")
        .await?;
    let mut stream = BufReader::new(stream);
    let mut text = String::new();
    // Nothing changes, so the second event is a sign of life.
    while text.matches("\nid: ").count() < 2 {
        let read = tokio::time::timeout(cirrus_tests::wait::PATIENCE, stream.read_line(&mut text))
            .await??;
        assert!(read > 0, "{text}");
    }
    assert!(
        text.contains("x-accel-buffering: no\r\n") && text.contains("no-transform"),
        "{text}"
    );
    Ok(())
}
