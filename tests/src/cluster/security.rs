//! Gives a test cluster certificates and keys, and its clients credentials.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, ClientConfig, Credentials};

use super::{ClusterOptions, REQUEST_TIMEOUT, TestCluster, cirrus_binary};
use crate::command_line::CommandLine;

impl TestCluster {
    /// Starts a cluster with TLS and roles.
    pub async fn secure(nodes: u64, shards: u32, config: &str) -> Result<TestCluster> {
        let config = config.to_owned();
        TestCluster::start(ClusterOptions {
            nodes,
            shards,
            config,
            secure: true,
            ..ClusterOptions::default()
        })
        .await
    }

    pub(super) fn create_certificates(&mut self) -> Result<()> {
        if self.options.secure {
            let mut command = Command::new(cirrus_binary()?);
            command
                .args(["cert", "init", "--nodes", &self.options.nodes.to_string()])
                .arg(self.certificates("")?);
            let output = command.output()?;
            ensure!(output.status.success(), "{output:?}");
            let admin = self.certificates("admin")?.display().to_string();
            self.options
                .environment
                .push(("CIRRUS_CREDENTIALS".to_owned(), admin));
        }
        Ok(())
    }

    pub(super) fn security_flags(&self, node_id: u64) -> Result<Vec<OsString>> {
        let mut flags = Vec::new();
        if self.options.secure {
            flags.extend([
                "--tls-dir".into(),
                self.certificates(&format!("node-{node_id}"))?.into(),
            ]);
        }
        if self.options.encrypted {
            flags.extend(["--key-dir".into(), self.key_directory(node_id)?.into()]);
        }
        Ok(flags)
    }

    /// Returns the directory with the certificate of `admin`, or of `node-N`.
    pub fn certificates(&self, holder: &str) -> Result<PathBuf> {
        Ok(self.directory()?.join("certificates").join(holder))
    }

    /// Returns the directory with a node's cluster key.
    pub fn key_directory(&self, node_id: u64) -> Result<PathBuf> {
        Ok(self.directory()?.join(format!("keys-{node_id}")))
    }

    /// Returns the credentials that may do everything. They are empty if the cluster has no TLS.
    pub fn admin(&self) -> Result<Credentials> {
        let directory = self
            .options
            .secure
            .then(|| self.certificates("admin"))
            .transpose()?;
        Ok(Credentials {
            directory,
            ..Credentials::default()
        })
    }

    /// Returns credentials that trust the cluster's nodes, and prove nothing.
    pub fn anonymous(&self) -> Result<Credentials> {
        Ok(Credentials {
            directory: self.admin()?.directory.map(|admin| admin.join("ca.crt")),
            ..Credentials::default()
        })
    }

    /// Connects to a node's port for Redis, with TLS if the cluster needs it, and without
    /// credentials.
    pub async fn redis(&self, node_id: u64) -> Result<crate::redis::RedisClient> {
        let connector = self.config_as(&self.anonymous()?)?.connector;
        Ok(crate::redis::RedisClient::new(Box::new(
            connector
                .connect(&self.redis_address(node_id)?.to_string())
                .await?,
        )))
    }

    /// Returns the settings for a client with these credentials.
    pub fn config_as(&self, credentials: &Credentials) -> Result<ClientConfig> {
        let config = ClientConfig {
            timeout: REQUEST_TIMEOUT,
            ..ClientConfig::new(self.endpoints())
        };
        Ok(self
            .options
            .timeouts
            .of_client(config)
            .with_credentials(credentials)?)
    }

    /// Creates a client that has only a token.
    pub async fn client_with_token(&self, token: &str) -> Result<Client> {
        let credentials = Credentials {
            token: Some(token.to_owned()),
            ..self.anonymous()?
        };
        Ok(Client::connect(self.config_as(&credentials)?).await?)
    }

    /// Returns the command line for somebody who has no certificate, but these environment
    /// variables.
    pub fn command_line_with(&self, variables: &[(&str, &str)]) -> Result<CommandLine> {
        let authorities = self.certificates("admin/ca.crt")?.display().to_string();
        let variables = [&[("CIRRUS_CREDENTIALS", authorities.as_str())], variables].concat();
        let environment = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        Ok(CommandLine {
            environment,
            ..self.command_line()
        })
    }

    /// Creates an account with a role of the same name, and returns a token for it.
    pub async fn account(&self, name: &str, rules: &[&str]) -> Result<String> {
        let cirrus = self.command_line();
        if !rules.is_empty() {
            cirrus
                .succeeds(&[&["role", "set", name], rules].concat())
                .await?;
        }
        cirrus
            .succeeds(&[
                "account",
                "set",
                name,
                "--roles",
                if rules.is_empty() { "" } else { name },
            ])
            .await?;
        cirrus.token(&["--account", name]).await
    }
}

impl CommandLine {
    /// Returns the token that `cirrus token create` prints with these flags.
    pub async fn token(&self, flags: &[&str]) -> Result<String> {
        let created = self.json(&[&["token", "create"], flags].concat()).await?;
        Ok(created["token"]
            .as_str()
            .context("there is no token")?
            .to_owned())
    }

    /// Returns the reason of a run that must fail.
    pub async fn reason(&self, arguments: &[&str]) -> Result<String> {
        let error = self.json_error(arguments).await?;
        Ok(error["reason"]
            .as_str()
            .with_context(|| format!("{error} has no reason"))?
            .to_owned())
    }
}
