//! Sends HTTP requests to a node, and parses its metrics.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

/// A node's answer to an HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpAnswer {
    /// Status code.
    pub code: u16,
    /// Content type; empty if the answer has none.
    pub content_type: String,
    /// Body as text.
    pub body: String,
}

/// Sends an HTTP GET, and returns the status code and the body.
pub async fn http_get(address: SocketAddr, path: &str) -> Result<(u16, String)> {
    send_http(
        address,
        format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"),
    )
    .await
}

/// Sends an HTTP POST, and returns the status code and the body.
pub async fn http_post(address: SocketAddr, path: &str, body: &str) -> Result<(u16, String)> {
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\n\
         Host: {address}\r\n\
         Connection: close\r\n\
         Content-Length: {length}\r\n\r\n"
    );
    send_http(address, head + body).await
}

/// A node's answer with its headers. The body may contain any bytes.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Status code.
    pub code: u16,
    /// Header values by lower-case name.
    pub headers: BTreeMap<String, String>,
    /// Body.
    pub body: Vec<u8>,
}

impl Answer {
    /// Parses the body's lines, each of which is JSON.
    pub fn lines(&self) -> Result<Vec<Value>> {
        Ok(serde_json::Deserializer::from_slice(&self.body)
            .into_iter()
            .collect::<Result<_, _>>()?)
    }
}

/// Sends a request whose body may contain any bytes, and returns the whole answer.
pub async fn exchange(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Result<Answer> {
    // With HTTP/1.0, the node marks the end of an answer of unknown length by closing the
    // connection, instead of sending chunks.
    let mut request = format!(
        "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}\r\n",
        body.len()
    );
    for (name, value) in headers {
        write!(request, "{name}: {value}\r\n")?;
    }
    request.push_str("\r\n");
    let exchange = async {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        let (mut answers, mut requests) = stream.split();
        // The node refuses a body that is too long before it has received all of it, so a failed
        // write is not an error.
        let sending = async {
            let _ = requests
                .write_all(&[request.as_bytes(), body].concat())
                .await;
        };
        let mut answer = Vec::new();
        let (_, read) = tokio::join!(sending, answers.read_to_end(&mut answer));
        // If the node refuses a body that is still being sent, it may reset the connection after
        // its answer. A failed read is therefore an error only if there is no answer.
        if answer.is_empty() {
            read?;
        }
        let end = answer
            .windows(4)
            .position(|window| window == b"\r\n\r\n")
            .context("an answer without a blank line")?;
        let head = std::str::from_utf8(&answer[..end])?;
        let mut lines = head.split("\r\n");
        let code = lines
            .next()
            .and_then(|line| line.split(' ').nth(1))
            .context("an answer without a code")?
            .parse()?;
        let header = |line: &str| {
            line.split_once(": ")
                .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        };
        Ok(Answer {
            code,
            headers: lines.filter_map(header).collect(),
            body: answer[end + 4..].to_vec(),
        })
    };
    tokio::time::timeout(Duration::from_secs(20), exchange)
        .await
        .context("no HTTP answer within 20 s")?
}

/// Sends a request with `curl`, as people do; `curl` must be installed. Sends the body unchanged,
/// with the content type of a form, which is curl's default.
pub async fn curl(
    address: SocketAddr,
    method: &str,
    path: &str,
    body: Option<&[u8]>,
) -> Result<HttpAnswer> {
    let mut command = Command::new("curl");
    command.args([
        "--silent",
        "--show-error",
        "--max-time",
        "20",
        "--request",
        method,
    ]);
    command.args(["--write-out", "\n%{http_code} %{content_type}"]);
    if body.is_some() {
        command.args(["--data-binary", "@-"]);
    }
    command.arg(format!("http://{address}{path}"));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut curl = command
        .spawn()
        .context("starting curl, which this test needs")?;
    let mut stdin = curl.stdin.take().context("curl's standard input")?;
    stdin.write_all(body.unwrap_or_default()).await?;
    drop(stdin);
    let output = curl.wait_with_output().await?;
    ensure!(
        output.status.success(),
        "curl: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout).context("an answer that is no UTF-8")?;
    let (body, told) = text
        .rsplit_once('\n')
        .context("an answer of curl without a last line")?;
    let (code, content_type) = told
        .split_once(' ')
        .context("a last line of curl without two words")?;
    Ok(HttpAnswer {
        code: code.parse()?,
        content_type: content_type.to_owned(),
        body: body.to_owned(),
    })
}

/// Sends the bytes of a request, and returns the answer's status code and body.
pub async fn send_http(address: SocketAddr, request: String) -> Result<(u16, String)> {
    let exchange = async {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        let (mut answers, mut requests) = stream.split();
        // The node refuses a body that is too long before it has received all of it, so a failed
        // write is not an error.
        let sending = async {
            let _ = requests.write_all(request.as_bytes()).await;
            anyhow::Ok(())
        };
        let reading = async {
            let mut answer = Vec::new();
            let _ = answers.read_to_end(&mut answer).await;
            Ok(String::from_utf8(answer)?)
        };
        let ((), answer) = tokio::try_join!(sending, reading)?;
        let (head, body) = answer
            .split_once("\r\n\r\n")
            .context("an HTTP answer without a blank line")?;
        let code = head
            .split(' ')
            .nth(1)
            .context("an HTTP answer without a code")?;
        Ok((code.parse()?, body.to_owned()))
    };
    tokio::time::timeout(Duration::from_secs(20), exchange)
        .await
        .context("no HTTP answer within 20 s")?
}

/// Returns the sum of a metric over its labels, from Prometheus' text format. Returns 0 if the text
/// does not contain the metric.
pub fn metric_sum(text: &str, name: &str) -> f64 {
    let samples = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            let value = match rest.strip_prefix('{') {
                Some(labels) => labels.rsplit_once('}')?.1,
                None => rest.strip_prefix(' ')?,
            };
            value.trim().parse::<f64>().ok()
        });
    samples.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels_and_told_from_others() {
        let text = "# TYPE a counter\na{shard=\"1\"} 2\na{shard=\"2\"} 3\na_b 7\n\nplain 4\n";
        assert_eq!(metric_sum(text, "a"), 5.0);
        assert_eq!(metric_sum(text, "plain"), 4.0);
        assert_eq!(metric_sum(text, "none"), 0.0);
    }
}
