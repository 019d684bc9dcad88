//! End users reach the API with an ordinary web certificate, and nothing that is for operators.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, ensure};
use cirrus_tests::cluster::{TestCluster, cirrus_binary};
use cirrus_tests::loose_node::LooseNode;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::ports::reserve_ports;
use cirrus_tests::wait::eventually;
use tokio::process::Command;

/// Writes a new key, and a self-signed certificate that names no node.
async fn issue(directory: &Path) -> Result<()> {
    let arguments = "req -x509 -nodes -newkey rsa:2048 -subj /CN=web -keyout tls.key -out tls.crt \
                     -addext subjectAltName=IP:127.0.0.1";
    let output = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(directory)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

fn start(directory: &Path, public: SocketAddr) -> Result<LooseNode> {
    let mut command = std::process::Command::new(cirrus_binary()?);
    command
        .args(["serve", "--auto-tls", "--shards", "1", "--data-dir"])
        .arg(directory.join("data"))
        .args(["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"])
        .env("CIRRUS_HTTP_PUBLIC_LISTEN", public.to_string())
        .env("CIRRUS_TLS_WEB_DIR", directory);
    LooseNode::start_command(directory, "node", command)
}

/// Waits until a GET has this status, for a client that trusts only one certificate.
async fn expect_status(
    trusted: &Path,
    address: SocketAddr,
    path: &str,
    status: &str,
) -> Result<()> {
    eventually(&format!("{path} has the status {status}"), async || {
        let output = Command::new("curl")
            .args(["-sS", "--noproxy", "*", "-o", "/dev/null"])
            .args(["-w", "%{http_code}", "--cacert"])
            .arg(trusted)
            .arg(format!("https://{address}{path}"))
            .output()
            .await?;
        ensure!(output.stdout == status.as_bytes(), "{output:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_operators_get_the_console_and_metrics() -> TestResult {
    let directory = tempfile::tempdir()?;
    let ([public], _reserved) = reserve_ports()?;
    issue(directory.path()).await?;
    let node = start(directory.path(), public)?;
    let (_, private) = node.addresses().await?;

    let web = directory.path().join("tls.crt");
    expect_status(&web, public, "/readyz", "200").await?;
    expect_status(&web, public, "/v1/keys/k", "401").await?;

    let authority = directory.path().join("data/tls/ca.crt");
    for path in ["/", "/metrics", "/livez"] {
        expect_status(&web, public, path, "404").await?;
        expect_status(&authority, private, path, "200").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_certificate_is_only_replaced_by_a_usable_one() -> TestResult {
    let directory = tempfile::tempdir()?;
    let ([public], _reserved) = reserve_ports()?;
    issue(directory.path()).await?;
    let node = start(directory.path(), public)?;
    let web = directory.path().join("tls.crt");
    expect_status(&web, public, "/readyz", "200").await?;

    fs::write(directory.path().join("tls.key"), "no key")?;
    node.until_it_logs("tls.key does not contain the private key")
        .await?;
    expect_status(&web, public, "/readyz", "200").await?;

    issue(directory.path()).await?;
    expect_status(&web, public, "/readyz", "200").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_public_port_admits_only_end_users_and_hides_internal_errors() -> TestResult {
    let ([public], _reserved) = reserve_ports()?;
    let cluster = TestCluster::secure(1, 1, &format!("http_public_listen = '{public}'\n")).await?;
    let admin = cluster.command_line();
    let library = cluster.directory()?.join("shop.lua");
    fs::write(&library, "function buy() error('secret') end")?;
    let upload = ["proc", "upload", &library.to_string_lossy()];
    admin.succeeds(&upload).await?;
    let set_password = ["account", "set", "admin", "--password-stdin"];
    let set = admin.run_with_input(&set_password, "correct horse").await?;
    assert_eq!(set.code, 0);

    let authority = cluster.certificates("admin/ca.crt")?;
    let call_with = async |credentials: [&str; 2]| {
        let output = Command::new("curl")
            .args(["-sS", "--noproxy", "*", "-X", "POST", "--cacert"])
            .arg(&authority)
            .args(credentials)
            .arg(format!("https://{public}/v1/call/shop.buy?key=ada"))
            .output()
            .await?;
        ensure!(output.status.success(), "{output:?}");
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };

    let token = admin.token(&[]).await?;
    for credentials in [["--oauth2-bearer", &token], ["-u", "admin:correct horse"]] {
        let answer = call_with(credentials).await?;
        assert!(answer.contains("only for end users"), "{answer}");
    }

    let ada = admin.token(&["--only-user", "ada"]).await?;
    let answer = call_with(["--oauth2-bearer", &ada]).await?;
    assert!(answer.contains("PROCEDURE_FAILED"), "{answer}");
    assert!(!answer.contains("secret"), "{answer}");

    // Not even an end user's token lets a node enroll here.
    let empty_message = cluster.directory()?.join("empty.grpc");
    fs::write(&empty_message, [0; 5])?;
    let output = Command::new("curl")
        .args([
            "-sSi",
            "--noproxy",
            "*",
            "--oauth2-bearer",
            &ada,
            "--cacert",
        ])
        .arg(&authority)
        .args(["-H", "content-type: application/grpc-web+proto"])
        .args(["--data-binary", &format!("@{}", empty_message.display())])
        .arg(format!("https://{public}/cirrus.v1.Security/Enroll"))
        .output()
        .await?;
    let answer = String::from_utf8(output.stdout)?.replace("%20", " ");
    assert!(answer.contains("cannot enroll through"), "{answer}");
    Ok(())
}
