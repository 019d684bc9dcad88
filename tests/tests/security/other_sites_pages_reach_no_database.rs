//! A web page of another site cannot use the databases that its visitor's computer can reach.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::MetadataExt as _;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cirrus_proto::Reason;
use cirrus_proto::v1::PutRequest;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::http::send_http;
use cirrus_tests::node_client::reason;
use cirrus_tests::outcome::TestResult;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::process::Command;

const REQUEST: &str = r#"{"method":"execute","params":[{"dbfile":0,"user":"u","dbname":"d","sql":["drop table t"]}]}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unless_it_is_the_nodes_own() -> TestResult {
    let config = "http_hosts = [\"db.example\"]\n".to_owned();
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        config,
        ..Default::default()
    })
    .await?;
    let address = cluster.http_address(1)?;
    let post = async |headers: &str| {
        let length = REQUEST.len();
        // Browsers send this content type without a preflight request.
        let head = format!(
            "POST / HTTP/1.1\r\n{headers}Content-Type: text/plain\r\nContent-Length: {length}\r\n"
        );
        send_http(address, format!("{head}Connection: close\r\n\r\n{REQUEST}")).await
    };
    let foreign = [
        format!("Host: {address}\r\nOrigin: http://evil.example\r\n"),
        format!("Host: {address}\r\nOrigin: null\r\n"),
        "Host: evil.example\r\nOrigin: http://evil.example\r\n".to_owned(),
        "Host: evil.example\r\n".to_owned(),
    ];
    for headers in &foreign {
        let (code, answer) = post(headers).await?;
        assert_eq!(code, 403, "{headers}: {answer}");
    }
    // Clients other than browsers are not affected.
    for headers in ["Host: db.example\r\n", "Host: localhost:80\r\n", ""] {
        let (code, answer) = post(headers).await?;
        assert_eq!(code, 200, "{headers}: {answer}");
    }
    for path in ["/metrics", "/livez", "/readyz"] {
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: whatever.example\r\nConnection: close\r\n\r\n");
        assert_eq!(send_http(address, request).await?.0, 200, "{path}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_even_on_the_grpc_port() -> TestResult {
    let config = "http_origins = ['https://app.example']\n".to_owned();
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        config,
        ..Default::default()
    })
    .await?;
    let node = cluster.node(1)?;
    let put = async |header: &'static str, value: &'static str| {
        let mut request = tonic::Request::new(PutRequest {
            key: "k".into(),
            value: "v".into(),
            ..Default::default()
        });
        request
            .metadata_mut()
            .insert(header, value.parse().unwrap());
        node.key_value.clone().put(request).await
    };

    for (header, value) in [
        ("origin", "https://evil.example"),
        ("sec-fetch-site", "cross-site"),
    ] {
        let refusal = put(header, value).await.unwrap_err();
        assert_eq!(reason(&refusal), Some(Reason::OriginNotAllowed), "{header}");
    }
    assert_eq!(node.value("k").await?, None);

    put("origin", "https://app.example").await?;
    assert_eq!(node.value("k").await?, Some(b"v".to_vec()));
    Ok(())
}

/// A page that tries to write to the node NODE in every way that a browser offers, and then asks
/// its own server for `/done`. `reached` counts the requests that the browser did not block.
const PAGE: &str = r#"<iframe name="sink"></iframe>
<form id="form" method="post" target="sink" enctype="text/plain" action="http://NODE/v1/keys/victim/increment"></form>
<script>
const node = "http://NODE", sql = '{"method":"execute","params":[{"dbfile":0,"user":"u","dbname":"d","sql":["create table t (x)"]}]}';
const tries = [
    ["PUT", "/v1/keys/victim", "stolen", "cors"],
    ["DELETE", "/v1/keys/victim", undefined, "cors"],
    ["POST", "/v1/keys/victim/increment", "", "no-cors"],
    ["POST", "/v1/call/counters.incr?key=victim", "[5]", "no-cors"],
    ["POST", "/sphivedb", sql, "no-cors"],
    ["POST", "/", sql, "no-cors"],
];
(async () => {
    document.getElementById("form").submit();
    let reached = 0;
    for (const [method, path, body, mode] of tries) {
        await fetch(node + path, { method, body, mode }).then(() => reached++, () => {});
    }
    await new Promise(resolve => setTimeout(resolve, 500));
    await fetch("/done?" + reached);
})();
</script>"#;

/// Serves [`PAGE`] until the page has finished. Returns the number of requests that the browser
/// sent to the node.
async fn serve_page(listener: TcpListener, page: String) -> Result<u32> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        let mut request = [0; 4096];
        let length = stream.read(&mut request).await?;
        let head = String::from_utf8_lossy(&request[..length]).into_owned();
        let length = page.len();
        let answer = format!(
            "HTTP/1.1 200 OK\r\n\
             Content-Type: text/html\r\n\
             Content-Length: {length}\r\n\
             Connection: close\r\n\r\n\
             {page}"
        );
        stream.write_all(answer.as_bytes()).await?;
        if let Some(reached) = head.strip_prefix("GET /done?") {
            return Ok(reached
                .split(' ')
                .next()
                .context("a request line")?
                .parse()?);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the program chromium"]
async fn as_a_browser_shows() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        ..Default::default()
    })
    .await?;
    let node = cluster.node(1)?;
    node.upload(
        "counters",
        "function incr(key, amount) return kv.incr(key, amount) end",
    )
    .await?;
    node.put("victim", "7").await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let site = listener.local_addr()?;
    let page = PAGE.replace("NODE", &cluster.http_address(1)?.to_string());
    let profile = cluster.directory()?.join("browser");
    let mut browser = Command::new("chromium");
    browser.args([
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-background-networking",
    ]);
    browser.args(["--disable-component-update", "--disable-sync"]);
    if cluster.directory()?.metadata()?.uid() == 0 {
        // Chromium does not start as root without this.
        browser.arg("--no-sandbox");
    }
    browser
        .arg(format!("--user-data-dir={}", profile.display()))
        .arg(format!("http://{site}/"));
    let _browser = browser
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let reached =
        tokio::time::timeout(Duration::from_secs(60), serve_page(listener, page)).await??;

    // The browser stops only PUT and DELETE. The node itself must refuse the other four requests,
    // and the form.
    assert_eq!(reached, 4);
    assert_eq!(node.value("victim").await?, Some(b"7".to_vec()));
    let (_, metrics) = cluster.http_get(1, "/metrics").await?;
    let refused = metrics
        .lines()
        .find(|line| line.contains("rpc=\"sphivedb\"") && line.contains("PERMISSION_DENIED"));
    assert!(
        refused.is_some_and(|line| line.ends_with(" 2")),
        "{refused:?}"
    );
    Ok(())
}
