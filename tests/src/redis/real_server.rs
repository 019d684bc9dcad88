//! Redis itself, which `scripts/setup/fetch-redis` provides.

use std::net::{SocketAddr, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Result;
use tokio::process::{Child, Command};

use super::RedisClient;

/// A server without files. It is killed when this is dropped.
pub struct RealRedis {
    /// Where it listens.
    pub address: SocketAddr,
    _process: Child,
    _reserved: Vec<UdpSocket>,
}

impl RealRedis {
    /// Starts one, and connects to it.
    pub async fn start() -> Result<(RealRedis, RedisClient)> {
        crate::third_party::check_declared("redis")?;

        let ([address], _reserved) = crate::ports::reserve_ports()?;
        let mut command = Command::new(crate::command_line::provided_by("fetch-redis").await?);
        command.args([
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--port",
            &address.port().to_string(),
        ]);
        let _process = command
            .env("LC_ALL", "C")
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let client = crate::wait::within(Duration::from_secs(60), "Redis listens", async || {
            RedisClient::connect(address).await
        })
        .await?;
        Ok((
            RealRedis {
                address,
                _process,
                _reserved,
            },
            client,
        ))
    }
}
